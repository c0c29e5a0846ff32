"""Raft messages and log entries.

Every message is a tagged MessagePack array, encoded and validated in C. The channel identifies the sender. Terms,
indexes and rounds start at 0; index 0 in term 0 is the empty log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta

from consensus import nested_msgpack
from consensus.raft.configuration import Configuration
from consensus.raft.lineage import Lineage, Tenure

Natural: TypeAlias = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]

COMMAND, NOOP, CONFIGURATION = 0, 1, 2
"""Kinds of entries: the application's bytes, a leader's first entry (§8), a `Configuration` (§6).

The data of a NOOP is its leader's instance id (see `lineage`).
"""


class Entry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One entry of the log. Its index is its position, so it is not repeated here."""

    term: Natural
    data: bytes
    kind: Annotated[int, Meta(ge=0, le=2)] = COMMAND


class HardState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Persistent state other than the log (§5.1, figure 2). `life` is the log epoch (see `configuration`)."""

    term: Natural = 0
    vote: str | None = None
    life: Natural = 0


class Snapshot(msgspec.Struct, array_like=True, frozen=True, repr_omit_defaults=True):
    """Describes a snapshot: it replaces all entries up to `index`. The machine's bytes are kept by the driver."""

    index: Natural = 0
    term: Natural = 0
    configuration: Configuration = Configuration()
    lineage: Lineage | None = None


class PreVote(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """Asks whether the receiver would grant a vote in `term`, without starting that term (dissertation §9.6)."""

    term: Natural
    last_index: Natural
    last_term: Natural


class PreVoteReply(msgspec.Struct, array_like=True, frozen=True, tag=1, repr_omit_defaults=True):
    """The response to a PreVote. `term` is the proposed term if granted, otherwise the responder's."""

    term: Natural
    granted: bool
    life: Natural = 0


class Vote(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """RequestVote (§5.2). `transfer`: the old leader requested this election, so voters ignore its lease."""

    term: Natural
    last_index: Natural
    last_term: Natural
    transfer: bool = False


class VoteReply(msgspec.Struct, array_like=True, frozen=True, tag=3, repr_omit_defaults=True):
    """The response to a Vote of the same term."""

    term: Natural
    granted: bool
    life: Natural = 0


class Append(msgspec.Struct, array_like=True, frozen=True, tag=4, repr_omit_defaults=True):
    """AppendEntries (§5.3).

    With no entries and a new `round`, it is a heartbeat, whose reply confirms reads and leases. With neither, it only
    announces `commit_index` and gets no reply unless rejected. For `instance` and `lineage`, see `divergence`.
    For `next_bytes`, see `large_messages`.
    """

    term: Natural
    prev_index: Natural
    prev_term: Natural
    commit_index: Natural
    round: Natural
    entries: list[Entry]
    instance: Natural = 0
    lineage: Lineage | None = None
    next_bytes: Natural = 0


class AppendReply(msgspec.Struct, array_like=True, frozen=True, tag=5, repr_omit_defaults=True):
    """Confirms that the log matches and is durable up to `match_index`. `round` is the highest round received."""

    term: Natural
    match_index: Natural
    round: Natural
    life: Natural = 0


class AppendReject(msgspec.Struct, array_like=True, frozen=True, tag=6, repr_omit_defaults=True):
    """Rejects an Append at `prev_index`. `hint_index` and `hint_term` identify the latest entry that could match."""

    term: Natural
    prev_index: Natural
    hint_index: Natural
    hint_term: Natural
    round: Natural
    life: Natural = 0


class SnapshotChunk(msgspec.Struct, array_like=True, frozen=True, tag=7, repr_omit_defaults=True):
    """InstallSnapshot (§7): the bytes of a snapshot from `offset` on."""

    term: Natural
    snapshot: Snapshot
    offset: Natural
    data: bytes
    done: bool
    instance: Natural = 0


class SnapshotReply(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """Requests the snapshot at `index` from `offset` on. A complete snapshot is acknowledged with an AppendReply."""

    term: Natural
    index: Natural
    offset: Natural


class TimeoutNow(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """Tells a follower to start an election immediately (dissertation §3.10)."""

    term: Natural


class ReadIndex(msgspec.Struct, array_like=True, frozen=True, tag=10):
    """A follower's request for the index at which a read is linearizable (dissertation §6.4)."""

    term: Natural
    id: Natural


class ReadIndexReply(msgspec.Struct, array_like=True, frozen=True, tag=11, repr_omit_defaults=True):
    """Allows read `id` to be served once `index` is applied."""

    term: Natural
    id: Natural
    index: Natural
    instance: Natural = 0


class LogLossNotice(msgspec.Struct, array_like=True, frozen=True, tag=12):
    """Tells a follower that it lost acknowledged entries in log epoch `life` and must start a new epoch."""

    term: Natural
    life: Natural


class HistoryConflict(msgspec.Struct, array_like=True, frozen=True, tag=13):
    """Tells the leader with this instance id that the sender follows another leader, of a longer, different history."""

    term: Natural
    instance: Natural


Message: TypeAlias = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | AppendReject
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
    | LogLossNotice
    | HistoryConflict
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Message)


#: Encodes a message. Up-to-date followers share one message object, so encode it only once.
encode: Callable[[Message], bytes] = _encoder.encode


def decode(data: bytes) -> Message:
    """Decode a message. Raises msgspec.DecodeError (ValidationError for valid MessagePack of the wrong shape)."""
    try:
        message: Message = _decoder.decode(data)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"a string is not valid UTF-8: {error}") from None
    return message


def first_entry(term: int, instance: int) -> Entry:
    """Create a leader's first entry (§8)."""
    return Entry(term, instance.to_bytes(8) if instance else b"", NOOP)


def extend_lineage(lineage: Lineage, first_index: int, entries: Iterable[Entry]) -> Lineage:
    """Return the lineage of a log after these entries are appended."""
    term = lineage.tenures[-1].term
    for index, entry in enumerate(entries, first_index):
        if entry.term != term:
            term = entry.term
            lineage = lineage.then(Tenure(index, term, int.from_bytes(entry.data[:8]) if entry.kind == NOOP else 0))
    return lineage


def lineage_of(snapshot: Snapshot) -> Lineage:
    """Return a snapshot's lineage. If an earlier release took it, only its last term is known."""
    known = snapshot.lineage
    return known if known is not None and known.tenures else Lineage((Tenure(snapshot.index, snapshot.term),))


def configuration_entry(term: int, configuration: Configuration) -> Entry:
    """Create a configuration entry (§6)."""
    return Entry(term, _encoder.encode(configuration), CONFIGURATION)


_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def configuration_of(entry: Entry) -> Configuration:
    """The configuration that an entry of kind CONFIGURATION holds."""
    return nested_msgpack.decode(_configuration_decoder, entry.data)
