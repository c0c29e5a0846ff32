"""Follows a leader only if its history contains this node's, and ignores older epochs (see `lineage`).

A leader stamps its instance id on what it sends, and attaches its lineage until a follower has its first entry. A node
whose committed entries are not in that lineage has diverged: it leaves its log as it is, and neither votes nor
campaigns until it hears from a leader of its own history or of a new epoch. Stored tenures without an instance id
cannot be checked.
"""

from __future__ import annotations

from consensus.raft.durability import send
from consensus.raft.effects import HistoryChecked, Role
from consensus.raft.lineage import Lineage
from consensus.raft.messages import (
    Append,
    AppendReject,
    HistoryConflict,
    Message,
    PreVote,
    ReadIndexReply,
    SnapshotChunk,
    Vote,
)
from consensus.raft.progress import Progress
from consensus.raft.roles import become_follower, is_sticky
from consensus.raft.state import Leadership, State

_FROM_LEADER = (Append, SnapshotChunk, ReadIndexReply)


def admits(state: State, source: str, message: Message) -> bool:
    """Whether the protocol may handle a message. Called before its term takes effect."""
    if state.epoch and _is_outdated(message, state.epoch):
        return False
    if not isinstance(message, _FROM_LEADER):
        return state.diverged_from is None
    if message.term < state.term or (message.term, message.instance) == state.checked:
        return True
    if not message.instance:
        return state.diverged_from is None
    if type(message) is Append and message.lineage is not None:
        return _check(state, source, message, message.lineage)
    newest = state.lineage.tenures[-1]
    if (newest.term, newest.instance) == (message.term, message.instance):  # it was checked before a restart
        return _accept(state, message.term, message.instance)
    if type(message) is Append and state.diverged_from is None:
        # The leader believes that this node has its first entry, so this makes it notice the loss and start over.
        become_follower(state, message.term, source)
        state.last_contact_at = state.now
        send(state, source, AppendReject(state.term, message.prev_index, 0, 0, message.round, state.life))
    return False


def lineage_for(state: State, leadership: Leadership, peer: Progress) -> Lineage | None:
    """Return the lineage for a follower to check, until it has this leader's first entry."""
    return state.lineage if peer.match_index < leadership.first_index and state.instance else None


def learn_epoch(state: State, epoch: int) -> None:
    """Record that an epoch has begun. A node with an older log stops leading, following and campaigning."""
    if epoch > state.epoch:
        state.epoch = epoch
        if state.log.last_index < epoch:
            become_follower(state, state.term, None)


def receive_history_conflict(state: State, source: str, message: HistoryConflict) -> None:
    """Step down, because another leader serves a longer history than this one's."""
    if state.role is Role.LEADER and message.instance == state.instance:
        _diverge(state, source)


def _is_outdated(message: Message, epoch: int) -> bool:
    match message:
        case Append():
            return message.commit_index < epoch
        case SnapshotChunk():
            return message.snapshot.index < epoch
        case PreVote() | Vote():
            return message.last_index < epoch
    return False


def _check(state: State, source: str, message: Append, lineage: Lineage) -> bool:
    if not _conflicts(state, lineage):
        learn_epoch(state, lineage.epoch)
        return _accept(state, message.term, message.instance)
    if state.leader not in (None, source) and is_sticky(state) and state.commit_index > message.commit_index:
        # A rolled-back node that believes it is the only voter must not stop a working cluster.
        send(state, source, HistoryConflict(message.term, message.instance))
    else:
        _diverge(state, source)
    return False


def _conflicts(state: State, lineage: Lineage) -> bool:
    if lineage.contradicts(state.applied_elsewhere):
        return True
    if state.log.last_index < lineage.epoch:
        return False
    return lineage.contradicts(state.lineage.position(state.commit_index)) or lineage.reuses_term_of(state.lineage)


def _accept(state: State, term: int, instance: int) -> bool:
    state.checked = (term, instance)
    state.diverged_from = None
    state.out.append(HistoryChecked(None))
    return True


def _diverge(state: State, source: str) -> None:
    become_follower(state, state.term, None)
    state.checked = None
    if state.diverged_from != source:
        state.diverged_from = source
        state.out.append(HistoryChecked(source))
