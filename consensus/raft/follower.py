"""Receiving entries: AppendEntries, receiver's part (§5.3, figure 2)."""

from __future__ import annotations

from operator import attrgetter

from consensus.errors import ProtocolViolation
from consensus.raft import commit
from consensus.raft.durability import begin_epoch, persist_entries, send
from consensus.raft.effects import Role
from consensus.raft.messages import (
    CONFIGURATION,
    Append,
    AppendReject,
    AppendReply,
    Entry,
    LogLossNotice,
    configuration_of,
    extend_lineage,
)
from consensus.raft.roles import become_follower, failure_timeout_ticks, note_slowness
from consensus.raft.state import State

_kind = attrgetter("kind")


def follow(state: State, source: str) -> None:
    """Record contact from this term's leader and reset the election timer."""
    if state.role is Role.LEADER or state.leader not in (None, source):
        raise ProtocolViolation(source, f"claims to lead term {state.term}, in which {state.leader} was elected")
    state.grace_ticks = 0
    if state.leader is None or state.role is not Role.FOLLOWER:
        become_follower(state, state.term, source)
    elif state.last_contact_at == state.now and not state.is_leader_link_lost:
        return  # already updated in this tick; common under load
    else:
        note_slowness(state, state.now - state.last_contact_at)
    state.last_contact_at = state.now
    state.is_leader_link_lost = False
    state.countdown = max(state.timeout, failure_timeout_ticks(state))


def receive_append(state: State, source: str, message: Append) -> None:
    """Append the entries if they match the log; otherwise reject them."""
    if message.term < state.term:
        # The sender is deposed, or only this node is ahead. Either way, our term makes it step down.
        send(state, source, AppendReject(state.term, message.prev_index, 0, 0, 0, state.life))
        return
    follow(state, source)
    if message.next_bytes:
        state.grace_ticks = state.settings.transfer_ticks(message.next_bytes)
    is_new_round = message.round > state.acked_round
    if is_new_round:
        state.acked_round = message.round
    prev, entries = message.prev_index, message.entries
    if prev < state.commit_index:
        # Committed entries always match, even if compacted, so skip them.
        entries = entries[state.commit_index - prev :]
        prev = min(state.commit_index, prev + len(message.entries))
    elif state.log.term_at(prev) != message.prev_term:
        _reject(state, source, message)
        return
    agreed = prev + len(entries)
    fresh = _without_known(state, prev, entries)
    if fresh:
        _extend(state, source, agreed - len(fresh) + 1, fresh)
    state.matched_index = max(state.matched_index, agreed)
    # Beyond `agreed` our log may differ from the leader's, whatever it has committed there.
    if message.commit_index > state.commit_index:
        commit.advance(state, min(message.commit_index, agreed))
    # New entries are acknowledged once durable. Duplicates (our reply may have been lost) and new rounds are
    # acknowledged now. A bare commit update needs no reply.
    if not fresh and (is_new_round or message.entries):
        acknowledge(state)


def acknowledge(state: State) -> None:
    """Report the durable match index to the leader."""
    if state.leader is not None and state.role is Role.FOLLOWER:
        send(state, state.leader, AppendReply(state.term, durable_match(state), state.acked_round, state.life))


def durable_match(state: State) -> int:
    """Return the highest index that both matches the leader's log and is durable."""
    return min(state.matched_index, state.durability.durable_index)


def receive_log_loss_notice(state: State, source: str, message: LogLossNotice) -> None:
    """Start a new log epoch, because the leader found that this node lost acknowledged entries."""
    if source == state.leader and message.life == state.life:
        begin_epoch(state)


def _reject(state: State, source: str, message: Append) -> None:
    hint = state.log.last_index_within_term(message.prev_index, message.prev_term)
    term = state.log.term_at(hint) or 0
    send(state, source, AppendReject(state.term, message.prev_index, hint, term, state.acked_round, state.life))


def _without_known(state: State, prev: int, entries: list[Entry]) -> list[Entry]:
    """Drop the leading entries that are already in the log, so that a late Append never truncates it."""
    if prev == state.log.last_index:
        return entries
    for offset, entry in enumerate(entries):
        if state.log.term_at(prev + 1 + offset) != entry.term:
            return entries[offset:]
    return []


def _extend(state: State, source: str, first_index: int, entries: list[Entry]) -> None:
    if first_index <= state.log.last_index:
        if first_index <= state.matched_index:
            raise ProtocolViolation(source, f"entry {first_index} contradicts an earlier or committed entry")
        state.log.truncate_from(first_index)
        state.history.truncate_from(first_index)
        state.durability.truncate_from(first_index)
        state.lineage = state.lineage.up_to(first_index - 1)
    if entries[-1].term != state.log.last_term:
        state.lineage = extend_lineage(state.lineage, first_index, entries)
    state.log.append(entries)
    if CONFIGURATION in map(_kind, entries):  # rare, so scan in C first
        for index, entry in enumerate(entries, first_index):
            if entry.kind == CONFIGURATION:
                state.history.add(index, configuration_of(entry))
    persist_entries(state, first_index, entries)
