"""Writes on their way: each with its place in this node's client session, together as a leader is told them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Protocol, TypeVar

import msgspec

from consensus.raft import client_sessions as clients
from meshnode.state.replication.messages import UNKNOWN, Proposed, Single

PACK_BYTES = 256 << 10  # about as much as one entry holds of several writes

C = TypeVar("C", contravariant=True)
T = TypeVar("T")


class Commands(Protocol[C, T]):
    """What becomes of commands: bytes, alone or several as one, and their answers results."""

    def size(self, command: C) -> int | None:
        """About how many bytes one has that may go with others as one; None: it goes alone."""
        ...

    def encode(self, command: C) -> bytes:
        """One for itself."""
        ...

    def encode_all(self, commands: Sequence[C]) -> bytes:
        """Several, of those that have a size, as one."""
        ...

    def settle(self, future: asyncio.Future[T], index: int, answer: bytes) -> None:
        """Give one who wrote what the machine answered at `index`. Raises nothing, whatever the answer is."""
        ...

    def results(self, answer: bytes) -> list[T]:
        """What to give each of several, by the one answer to all; changes nothing. Raises what decoding raises."""
        ...

    def settled(self, index: int, results: list[T]) -> None:
        """These, from the answer at `index`, are what those who wrote get now."""
        ...

    def answers(self, answer: bytes) -> list[bytes]:
        """The answer to each, by that to all. Raises what decoding raises."""
        ...


class Client:
    """This node's client session, and the sequence numbers whose answers it still wants, in order."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.sequence = 0
        self.outstanding: dict[int, None] = {}

    @property
    def acknowledged(self) -> int:
        """All up to this one have their answer, or nobody wants it any more."""
        return next(iter(self.outstanding), self.sequence + 1) - 1

    def take(self, write: Write) -> None:
        """Give it the next number."""
        self.sequence += 1
        write.client, write.sequence, write.entry = self, self.sequence, b""
        self.outstanding[self.sequence] = None

    def take_packable(self, queue: deque[Write], limit: int) -> list[Write]:
        """Dequeue and number up to `limit` leading writes that can share one entry.

        A retried write never shares one, because others of its first batch may have been applied.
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


class Write(msgspec.Struct, eq=False):
    """A command on its way. `raw`: its bytes, if it goes alone. `entry`: what it was sent as, if alone.

    `in_doubt`: some earlier try got no answer; `is_flying`: one is under way now.
    """

    command: Any
    deadline: float
    future: Any  # asyncio.Future of the outcome
    size: int
    raw: bytes = b""
    entry: bytes = b""
    client: Client | None = None
    sequence: int = 0
    in_doubt: bool = False
    is_flying: bool = False


class Parcel(msgspec.Struct, eq=False):
    """One entry, and the writes in it: one, or several of one session whose numbers follow each other."""

    entry: bytes
    writes: Sequence[Write]


class Flight(msgspec.Struct, eq=False):
    """Parcels sent to one leader; it has until `deadline` to answer. `task`: what waits for that, if anything must."""

    leader: str
    parcels: Sequence[Parcel]
    deadline: float
    task: asyncio.Future[Proposed] | None = None

    def __iter__(self) -> Iterator[Write]:
        """The writes, in their order."""
        return (write for parcel in self.parcels for write in parcel.writes)


def alone(commands: Commands[C, T], write: Write, acknowledged: int) -> Parcel:
    """A write that goes as an entry of its own. It has a number in its session, whose answers up to `acknowledged` have
    arrived."""
    if not write.entry:
        assert write.client is not None, "it has a number"
        raw = write.raw or commands.encode(write.command)
        write.entry = clients.encode(clients.Run(write.client.session, write.sequence, acknowledged, raw))
    return Parcel(write.entry, (write,))


def packed(commands: Commands[C, T], writes: Sequence[Write], acknowledged: int) -> Parcel:
    """Encode the writes that `Client.take_packable` returned as one entry."""
    first = writes[0]
    if len(writes) == 1:
        return alone(commands, first, acknowledged)
    assert first.client is not None, "it has a sequence number"
    encoded = commands.encode_all([write.command for write in writes])
    runs = clients.Runs(first.client.session, first.sequence, acknowledged, len(writes), encoded)
    return Parcel(clients.encode(runs), writes)


def outcomes_of(commands: Commands[C, T], parcel: Parcel, outcome: Any) -> Sequence[Single]:
    """What became of each write of a parcel, by what is said of its entry. Raises what decoding raises."""
    count = len(parcel.writes)
    if isinstance(outcome, list):
        outcomes: Sequence[Single] = outcome
    elif count == 1 or isinstance(outcome, int):
        outcomes = [outcome] * count
    else:
        outcomes = commands.answers(outcome)
    return outcomes if len(outcomes) == count else [UNKNOWN] * count
