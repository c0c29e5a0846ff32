"""Defers replication to followers that are not needed for a majority.

Entries are sent immediately to just enough voters to form a majority with the leader (`prompt`; §5.3). The other voters
and the learners (`reserve`) get them slightly later in one batch, which saves messages, wake-ups and writes. This is
known as thrifty replication (I. Moraru, D. Andersen, M. Kaminsky, "There Is More Consensus in Egalitarian Parliaments",
SOSP 2013).

Safety is unaffected, because Raft tolerates any delay. If a prompt voter fails or a disk is slow, the commit waits for
the deferred batch. The lagging voter is then swapped out. If the leader's disk lagged, one extra voter is prompt until
the next heartbeat.

Deferring the send rather than the fsync also saves wake-ups: 11 to 20% of total CPU time instead of 5%.
"""

from __future__ import annotations

from consensus.raft.replication import require_leadership, send_entries
from consensus.raft.state import State


def review(state: State) -> None:
    """After a commit, reselect the voters that get entries immediately, if one of them or the leader lagged."""
    leadership, index = state.leadership, state.commit_index
    assert leadership is not None, "only a leader defers followers"
    if state.durability.durable_index < index:
        _choose(state, 1)
        return
    for node in leadership.prompt:
        if leadership.progress[node].match_index < index:
            _choose(state, 0)
            return
    if not (leadership.prompt or leadership.reserve):
        _choose(state, 0)


def relax(state: State) -> None:
    """Stop sending immediately to the extra voter, to test whether the leader's disk has recovered."""
    if len(require_leadership(state).prompt) > len(state.configuration.voters) // 2:
        _choose(state, 0)


def stop_deferring(state: State) -> None:
    """Stop deferring, because the membership or leader is about to change."""
    spread(state)
    leadership = require_leadership(state)
    leadership.prompt, leadership.reserve = (), frozenset()


def spread(state: State) -> None:
    """Send pending entries to the deferred followers."""
    leadership = require_leadership(state)
    leadership.holding_since = None
    for node in sorted(leadership.reserve):
        send_entries(state, node, leadership.progress[node])


def _choose(state: State, more: int) -> None:
    """Select the voters that get entries immediately: those with the longest logs.

    There are enough of them for a majority with the leader, plus `more`.
    """
    leadership, configuration = require_leadership(state), state.configuration
    is_changing = state.id not in configuration.voters or configuration.outgoing or leadership.handover is not None
    if is_changing or not state.settings.reserve_ticks:
        return
    spread(state)
    epoch_of, progress = configuration.epoch_of, leadership.progress
    others = [node for node in configuration.voters if node != state.id]
    # skip voters that lost their log
    others = [node for node in others if progress[node].life in (None, epoch_of[node])]
    others.sort(key=lambda node: (-progress[node].match_index, node not in leadership.prompt))
    needed = len(configuration.voters) // 2 + more
    leadership.prompt = tuple(others[:needed])
    leadership.reserve = configuration.members - {state.id, *leadership.prompt}
