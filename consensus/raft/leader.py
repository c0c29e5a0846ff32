"""Proposals and commit tracking: the leader's part of §5.3 and §5.4.

A proposal is appended, written and sent in one step, so the leader and followers write to disk in parallel.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from operator import attrgetter

from consensus.errors import Backlogged, EntryTooLarge, ProtocolViolation, TransferUnderWay
from consensus.raft import commit, deferred_followers, membership, reads, transfer
from consensus.raft.durability import send
from consensus.raft.effects import Accepted, LostLog
from consensus.raft.messages import AppendReject, AppendReply, Entry, LogLossNotice
from consensus.raft.progress import Mode, Progress
from consensus.raft.replication import announce, append, reached, require_leadership, send_commit_index, send_entries
from consensus.raft.roles import note_slowness
from consensus.raft.state import State

_match_index = attrgetter("match_index")

ENTRY_OVERHEAD_BYTES = 100
"""Approximate memory overhead per entry, so that empty commands also count towards the backlog."""


def propose(state: State, commands: Sequence[bytes]) -> None:
    """Append and replicate commands. Raises Refused."""
    leadership = state.leadership or require_leadership(state)
    if leadership.handover is not None:
        raise TransferUnderWay(leadership.handover.target)
    settings = state.settings
    largest = max(map(len, commands))
    if largest > settings.max_entry_bytes:
        raise EntryTooLarge(largest, settings.max_entry_bytes)
    waiting_entries = state.log.last_index - state.commit_index
    if waiting_entries:
        waiting = state.log.bytes_after(state.commit_index) + waiting_entries * ENTRY_OVERHEAD_BYTES
        if waiting > settings.max_uncommitted_bytes:
            raise Backlogged(waiting, settings.max_uncommitted_bytes)
    term, first_index = state.term, state.log.last_index + 1
    append(state, list(map(Entry, repeat(term), commands)))
    state.out.append(Accepted(first_index, state.log.last_index, term))


def receive_append_reply(state: State, source: str, message: AppendReply) -> None:
    """Handle a follower's acknowledgment."""
    peer = _record_response(state, source, message)
    if peer is None:
        return
    if message.match_index > state.log.last_index:
        raise ProtocolViolation(source, f"acknowledged {message.match_index}, past the end of the log")
    has_advanced = peer.advance(message.match_index, message.round)
    if peer.stream is None:
        if peer.mode is not Mode.REPLICATE:
            peer.replicate()
    elif peer.match_index >= peer.stream.snapshot.index:
        peer.probe_from(peer.match_index + 1)
        peer.replicate()
    if has_advanced and peer.match_index > state.commit_index:
        maybe_commit(state)
    _continue(state, source, peer)


def receive_append_reject(state: State, source: str, message: AppendReject) -> None:
    """Handle a rejected Append by backtracking to where the logs may match."""
    peer = _record_response(state, source, message)
    if peer is None:
        return
    if message.hint_index < peer.match_index and message.round > peer.matched_round:
        # The rejection is newer than the follower's higher acknowledgment, so its disk has lost data. That may include
        # committed entries and its vote.
        send(state, source, LogLossNotice(state.term, message.life))
        return
    prev = message.prev_index
    is_late = prev <= peer.match_index or prev >= peer.next_index
    if not is_late and peer.mode is not Mode.SNAPSHOT and (peer.mode is Mode.REPLICATE or prev == peer.next_index - 1):
        hint = state.log.last_index_within_term(min(message.hint_index, prev - 1), message.hint_term)
        peer.probe_from(hint + 1)
    _continue(state, source, peer)


def maybe_commit(state: State) -> None:
    """Commit up to the highest current-term entry that is durable on a majority (§5.4.2)."""
    leadership = state.leadership
    assert leadership is not None, "only a leader counts replicas"
    index = reached(state, state.durability.durable_index, _match_index)
    if index <= state.commit_index or not may_count(state, index):
        return
    before = state.commit_index
    commit.advance(state, index)
    if before < max(state.history.index, leadership.first_index):
        membership.committed(state)
        if state.leadership is None:
            return
    if state.settings.reserve_ticks:
        deferred_followers.review(state)
    if state.waiting_reads or leadership.waiting_followers:
        reads.request_confirmation(state)
    if index == state.log.last_index and leadership.announced_at < state.now:
        # No pending entry can carry the commit index, so announce it, at most once per tick. Later commits wait for the
        # next Append, `Raft.announce` or tick.
        leadership.announced_at = state.now
        announce(state, index)


def may_count(state: State, index: int) -> bool:
    """Whether the entry is from the current term, and so may be committed by counting replicas (§5.4.2, figure 8)."""
    return state.log.term_at(index) == state.term


def _record_response(state: State, source: str, message: AppendReply | AppendReject) -> Progress | None:
    """Record a follower's response and return its progress, or None if this node is not its leader."""
    leadership = state.leadership
    peer = leadership.progress.get(source) if leadership else None
    if leadership is None or peer is None:
        return None
    if message.round > leadership.round:
        raise ProtocolViolation(source, f"acknowledged round {message.round}, which has not started")
    peer.contact_at = state.now
    if message.life != peer.life:
        peer.begin_epoch(message.life)
        if state.configuration.epoch_of.get(source, message.life) != message.life:
            state.out.append(LostLog(source))
    if message.round > peer.round:
        peer.round = message.round
        if message.round > peer.grace_round:
            peer.grace_ticks = 0
        began = leadership.rounds_begun  # recent rounds only; the oldest gives a lower bound on the delay
        peer.confirmed_at = began.get(message.round, peer.confirmed_at)
        note_slowness(state, state.now - began.get(message.round, next(iter(began.values()))))
    return peer


def _continue(state: State, node: str, peer: Progress) -> None:
    """Continue the replication, reads and leadership transfer that a response may have unblocked."""
    leadership = state.leadership
    if leadership is None or node not in leadership.progress:
        return
    if peer.next_index <= state.log.last_index and (leadership.holding_since is None or node not in leadership.reserve):
        send_entries(state, node, peer)
    if peer.commit_sent < leadership.announced_index and peer.next_index > state.log.last_index:
        send_commit_index(state, node, peer)  # it was lagging when the commit was announced
    if leadership.pending_reads is not None:
        reads.confirm(state)
    if leadership.handover is not None:
        transfer.maybe_hand_over(state)
