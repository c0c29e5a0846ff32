"""Pending writes, their client session sequence numbers, and their packing into log entries."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import msgspec

from consensus.raft import client_sessions as clients
from meshnode.state.replication.messages import UNKNOWN, CommandOutcome, Proposed

PACK_BYTES = 256 << 10  # approximate size limit of a packed entry


class CommandCodec[C, T](Protocol):
    """Encodes commands, singly or packed, and decodes their results."""

    def size(self, command: C) -> int | None:
        """Estimate the size of a packable command, or return None if it needs its own entry."""
        ...

    def encode(self, command: C) -> bytes:
        """Encode a single command."""
        ...

    def encode_all(self, commands: Sequence[C]) -> bytes:
        """Pack several packable commands into one."""
        ...

    def settle(self, future: asyncio.Future[T], index: int, answer: bytes) -> None:
        """Resolve a write's future from the machine's response at `index`. Never raises."""
        ...

    def results(self, answer: bytes) -> list[T]:
        """Decode a packed response into results, without side effects. Propagates decoding errors."""
        ...

    def settled(self, index: int, results: list[T]) -> None:
        """Record that these results of the entry at `index` are being delivered."""
        ...

    def answers(self, answer: bytes) -> list[bytes]:
        """Split a packed response into one response per command. Propagates decoding errors."""
        ...


class WriteSession:
    """This node's client session and its outstanding sequence numbers, in order."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.sequence = 0
        self.outstanding: dict[int, None] = {}

    @property
    def acknowledged(self) -> int:
        """The sequence number up to which all writes are resolved or abandoned."""
        return next(iter(self.outstanding), self.sequence + 1) - 1

    def assign_sequence(self, write: PendingWrite) -> None:
        """Assign the next sequence number to a write."""
        self.sequence += 1
        write.client, write.sequence, write.entry = self, self.sequence, b""
        self.outstanding[self.sequence] = None

    def take_packable(self, queue: deque[PendingWrite], limit: int) -> list[PendingWrite]:
        """Dequeue and number up to `limit` leading writes that can share one entry.

        A retried write gets its own entry, because other writes from its original batch may have been applied.
        """
        writes = []
        room, outstanding = PACK_BYTES, self.outstanding
        for sequence in range(self.sequence + 1, self.sequence + 1 + min(limit, len(queue))):
            write = queue[0]
            room -= write.size
            if write.client is not None or write.raw or room < 0 or write.future.done():
                break
            write.client, write.sequence = self, sequence
            outstanding[sequence] = None
            writes.append(queue.popleft())
        self.sequence += len(writes)
        return writes


class PendingWrite(msgspec.Struct, eq=False):
    """A pending command. `raw` and `entry` cache the encoded command and entry when it is not packed.

    `in_doubt`: an earlier attempt got no response. `is_in_flight`: an attempt is in flight.
    """

    command: Any
    deadline: float
    future: Any  # asyncio.Future of the outcome
    size: int
    raw: bytes = b""
    entry: bytes = b""
    client: WriteSession | None = None
    sequence: int = 0
    in_doubt: bool = False
    is_in_flight: bool = False


class PendingEntry(msgspec.Struct, eq=False):
    """One log entry and its writes, which have consecutive sequence numbers in one session."""

    entry: bytes
    writes: Sequence[PendingWrite]


class InFlightBatch(msgspec.Struct, eq=False):
    """A batch of entries sent to a leader, with its response deadline. `task` is None on the one-way path."""

    leader: str
    pending: Sequence[PendingEntry]
    deadline: float
    task: asyncio.Future[Proposed] | None = None

    def __iter__(self) -> Iterator[PendingWrite]:
        """Iterate over the writes in order."""
        return (write for item in self.pending for write in item.writes)


def single_entry[C, T](commands: CommandCodec[C, T], write: PendingWrite, acknowledged: int) -> PendingEntry:
    """Encode a numbered write as its own entry, acknowledging the session's responses up to `acknowledged`."""
    if not write.entry:
        assert write.client is not None, "the write must have a sequence number"
        raw = write.raw or commands.encode(write.command)
        write.entry = clients.encode(clients.Run(write.client.session, write.sequence, acknowledged, raw))
    return PendingEntry(write.entry, (write,))


def packed_entry[C, T](commands: CommandCodec[C, T], writes: Sequence[PendingWrite], acknowledged: int) -> PendingEntry:
    """Encode the writes that `WriteSession.take_packable` returned as one entry."""
    first = writes[0]
    if len(writes) == 1:
        return single_entry(commands, first, acknowledged)
    assert first.client is not None, "the write must have a sequence number"
    encoded = commands.encode_all([write.command for write in writes])
    runs = clients.Runs(first.client.session, first.sequence, acknowledged, len(writes), encoded)
    return PendingEntry(clients.encode(runs), writes)


def outcomes_of[C, T](commands: CommandCodec[C, T], item: PendingEntry, outcome: Any) -> Sequence[CommandOutcome]:
    """Split an entry's outcome into one outcome per write. Propagates decoding errors."""
    count = len(item.writes)
    if isinstance(outcome, list):
        outcomes: Sequence[CommandOutcome] = outcome
    elif count == 1 or isinstance(outcome, int):
        outcomes = [outcome] * count
    else:
        outcomes = commands.answers(outcome)
    return outcomes if len(outcomes) == count else [UNKNOWN] * count
