"""Membership changes by joint consensus, with automatic exit from the joint phase (§6; dissertation §4.3)."""

from __future__ import annotations

from collections.abc import Iterable

from consensus.errors import ChangeRefused, TransferUnderWay
from consensus.raft import deferred_followers, reads, replication, transfer
from consensus.raft.configuration import Configuration
from consensus.raft.effects import Accepted
from consensus.raft.messages import configuration_entry
from consensus.raft.progress import AppendWindow, Progress
from consensus.raft.state import State


def change(state: State, voters: Iterable[str], learners: Iterable[str]) -> None:
    """Start a change to the given voters and learners. Raises Refused."""
    leadership = replication.require_leadership(state)
    if leadership.handover is not None:
        raise TransferUnderWay(leadership.handover.target)
    if not reads.knows_commit(state):
        # Omitting this check caused the bug in single-server changes that Ongaro reported in 2015.
        raise ChangeRefused("no entry of this term is committed yet")
    if state.history.index > state.commit_index or state.configuration.outgoing:
        raise ChangeRefused("another change is in progress")
    now = state.configuration
    target = now.entering(voters, learners).with_epochs(now, _follower_epochs(state))
    if not target.voters:
        raise ChangeRefused("a cluster needs at least one voter")
    if set(target.voters) & set(target.learners):
        raise ChangeRefused("a node cannot be both a voter and a learner")
    _append(state, target)
    index = state.log.last_index
    state.out.append(Accepted(index, index, state.term))


def readmit_voters(state: State) -> None:
    """Restore the votes of nodes that lost their log, under their new log epochs.

    This is an ordinary joint change. The outgoing half commits without them, so earlier entries are safe on a majority
    of the others, and their forgotten votes no longer matter. It starts before they catch up, because a second voter
    failure would make it impossible.
    """
    leadership, now = replication.require_leadership(state), state.configuration
    if state.history.index > state.commit_index or leadership.handover is not None or not reads.knows_commit(state):
        return
    target = now.with_epochs(now, _follower_epochs(state))
    if target != now:
        _append(state, target)


def _follower_epochs(state: State) -> dict[str, int]:
    """Return the log epochs of the followers that have responded to this leader."""
    progress = replication.require_leadership(state).progress
    return {node: peer.life for node, peer in progress.items() if peer.life is not None}


def watch_members(state: State) -> None:
    """Track replication progress for every member of the committed and pending configurations."""
    leadership = replication.require_leadership(state)
    settings = state.settings
    wanted = frozenset[str]().union(*(each.members for each in state.history.from_index(state.commit_index)))
    for node in sorted(wanted - leadership.progress.keys() - {state.id}):
        window = AppendWindow(settings)
        leadership.progress[node] = Progress(state.log.last_index + 1, window, contact_at=state.now)
    for node in sorted(leadership.progress.keys() - wanted):
        replication.send_commit_index(state, node, leadership.progress.pop(node))


def committed(state: State) -> None:
    """After a configuration or the term's first entry commits, leave the joint phase, or step down if removed."""
    if state.history.index > state.commit_index:
        return
    if state.configuration.outgoing:
        _append(state, state.configuration.leaving())
        return
    watch_members(state)
    if state.id not in state.configuration.voters:
        transfer.resign(state)


def _append(state: State, configuration: Configuration) -> None:
    deferred_followers.stop_deferring(state)
    state.history.add(state.log.last_index + 1, configuration)
    watch_members(state)
    replication.append(state, [configuration_entry(state.term, configuration)])
