"""Tracks durable state and holds back messages that depend on unfinished writes.

Three rules cover all messages:

    1. No message is sent until its term and vote are durable. Otherwise a crash could lead to a second vote, or a
       second leader, in the same term.
    2. An AppendReply reports only the matched and durable index, so it never has to wait, and one reply acknowledges
       everything that an fsync covered.
    3. A leader counts itself only up to its durable index, so its Appends need not wait for its own disk.
"""

from __future__ import annotations

from consensus.raft.effects import Persist, Send
from consensus.raft.messages import Entry, HardState, Message, Snapshot
from consensus.raft.state import State, Write


def persist_hard_state(state: State, term: int, vote: str | None) -> None:
    """Set and persist the term and vote. The term never decreases, and a vote never changes within a term."""
    assert term > state.term or (term == state.term and state.vote in (None, vote)), "a node votes only once per term"
    state.term, state.vote = term, vote
    _persist_hard_state(state)


def begin_epoch(state: State) -> None:
    """Start a new log epoch after data loss, which makes this node a new voter."""
    state.life = 1 + state.rng.getrandbits(32)
    _persist_hard_state(state)


def _persist_hard_state(state: State) -> None:
    number = _begin_write(state, state.durability.writes[-1].last_index if state.durability.writes else None)
    state.durability.hard_state_number, state.durability.hard_state_is_durable = number, False
    state.out.append(Persist(number, hard_state=HardState(state.term, state.vote, state.life)))


def persist_entries(state: State, first_index: int, entries: list[Entry]) -> None:
    """Persist entries that are already in the in-memory log."""
    number = _begin_write(state, first_index + len(entries) - 1)
    state.out.append(Persist(number, first_index=first_index, entries=entries))


def persist_snapshot(state: State, snapshot: Snapshot) -> None:
    """Persist a received snapshot, replacing the whole log."""
    state.durability.truncate_from(1)
    number = _begin_write(state, snapshot.index)
    state.out.append(Persist(number, snapshot=snapshot))


def send(state: State, to: str, message: Message) -> None:
    """Send as soon as term and vote are durable (rule 1)."""
    durability = state.durability
    effect = Send(to, message, durability.hard_state_number)
    if durability.hard_state_is_durable:
        state.out.append(effect)
    else:
        durability.held.append(effect)


def complete_writes(state: State, number: int) -> None:
    """Mark writes up to `number` as durable and release the messages that waited for them."""
    durability = state.durability
    assert durability.durable_number < number <= durability.number, "the write must be pending"
    durability.durable_number = number
    durability.hard_state_is_durable = durability.hard_state_number <= number
    durability.latency_ticks = max(durability.stalled_ticks(state.now), durability.latency_ticks * 7 // 8)
    while durability.writes and durability.writes[0].number <= number:
        durability.durable_index = durability.writes.popleft().last_index
    while durability.held and durability.held[0].after <= number:
        state.out.append(durability.held.popleft())


def _begin_write(state: State, last_index: int | None) -> int:
    durability = state.durability
    durability.number += 1
    reached = durability.durable_index if last_index is None else last_index
    durability.writes.append(Write(durability.number, reached, state.now))
    return durability.number
