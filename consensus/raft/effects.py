"""Effects that the core returns for its driver to perform, strictly in order.

None of them blocks the core. The driver completes `Persist` and `LoadChunk` later by calling `persisted` and
`chunk_loaded`; until then the core holds back dependent effects.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, TypeAlias

import msgspec

from consensus.raft.configuration import Configuration
from consensus.raft.messages import Entry, HardState, Message, Snapshot


class Role(Enum):
    """A node's role in its current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Persist(msgspec.Struct, frozen=True):
    """Write durably, in `number` order, then call `persisted(number)`. One fsync may cover many writes.

    hard_state: if set, replaces the previous one.
    entries: written from `first_index`, after truncating the stored log there.
    snapshot: if set, installs the chunks just stored and discards the log, which restarts at `snapshot.index + 1`.
    """

    number: int
    hard_state: HardState | None = None
    first_index: int = 0
    entries: list[Entry] = []
    snapshot: Snapshot | None = None


class Send(msgspec.Struct, frozen=True):
    """Send `message` to node `to`. It may be lost, duplicated or delayed, and may be shared between recipients.

    `after` is the newest `Persist` that the message depends on. The core emits a Send only once that write is durable;
    drivers and tests can assert this.
    """

    to: str
    message: Message
    after: int


class Apply(msgspec.Struct, frozen=True):
    """Apply committed entries starting at `first_index`. Only COMMAND entries go to the state machine."""

    first_index: int
    entries: list[Entry]


class Accepted(msgspec.Struct, frozen=True):
    """The log positions of proposed commands. They succeed only if `Apply` delivers these indexes with this term."""

    first_index: int
    last_index: int
    term: int


class ReadReady(msgspec.Struct, frozen=True):
    """These reads can be served now: every `Apply` that they must observe has been emitted."""

    ids: list[Any]
    index: int


class ReadFailed(msgspec.Struct, frozen=True):
    """These reads failed because leadership changed. Reads are always safe to retry."""

    ids: list[Any]


class RoleChanged(msgspec.Struct, frozen=True):
    """This node's role, its term or the leader it follows changed."""

    role: Role
    term: int
    leader: str | None


class Configured(msgspec.Struct, frozen=True):
    """A configuration was committed."""

    index: int
    configuration: Configuration


class LostLog(msgspec.Struct, frozen=True):
    """A voter has lost all or part of its log. The leader replicates it again and restores the node's vote."""

    node: str


class HistoryChecked(msgspec.Struct, frozen=True):
    """A leader's history was checked. Unless `diverged_from` is None, the machine's state must not be served."""

    diverged_from: str | None


class LoadChunk(msgspec.Struct, frozen=True):
    """Read up to `length` bytes of a snapshot at `offset` and call `chunk_loaded`. Keep the snapshot meanwhile."""

    to: str
    snapshot: Snapshot
    offset: int
    length: int


class StoreChunk(msgspec.Struct, frozen=True):
    """Stage a chunk of an incoming snapshot; offset 0 starts over. A later `Persist` installs the snapshot."""

    snapshot: Snapshot
    offset: int
    data: bytes


class Restore(msgspec.Struct, frozen=True):
    """Restore the state machine from this snapshot, which is now durable."""

    snapshot: Snapshot


Effect: TypeAlias = (
    Persist
    | Send
    | Apply
    | Accepted
    | ReadReady
    | ReadFailed
    | RoleChanged
    | Configured
    | LostLog
    | HistoryChecked
    | LoadChunk
    | StoreChunk
    | Restore
)
