"""The requests that nodes exchange about detached runs."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from meshnode.mesh import Request
from meshnode.storage.copies import Delta, Section, StoreInfo


class IdentifyStore(Request[StoreInfo], array_like=True, frozen=True):
    """Requests the identity of a node's run store."""

    command: ClassVar[str] = "mesh.detached.store"
    reply: ClassVar[Any] = StoreInfo


class ListMissingCopies(Request[list[str]], array_like=True, frozen=True):
    """Requests the runs whose records list a node's store, but which that store lacks."""

    command: ClassVar[str] = "mesh.detached.missing"
    reply: ClassVar[Any] = list[str]


class WriteCopy(Request[bool], array_like=True, frozen=True):
    """A fenced write, durable once acknowledged. It fails if the node no longer uses the store `store`."""

    command: ClassVar[str] = "mesh.detached.write"
    reply: ClassVar[Any] = bool

    run_id: str
    store: str
    fence: int
    delta: Delta


class FindChunks(Request[list[bool]], array_like=True, frozen=True):
    """Requests whether a node's store has each of these chunks."""

    command: ClassVar[str] = "mesh.detached.chunks"
    reply: ClassVar[Any] = list[bool]

    digests: list[bytes]


class Piece(msgspec.Struct, array_like=True, frozen=True):
    """A chunk, given by either its digest or its data."""

    digest: bytes
    data: bytes


class PatchCopy(Request[bool], array_like=True, frozen=True):
    """A write with further parts, by number. If the store lacks a chunk after all, nothing happens and it is False."""

    command: ClassVar[str] = "mesh.detached.patch"
    reply: ClassVar[Any] = bool

    write: WriteCopy
    parts: dict[int, list[Piece]]


class ReadCopy(Request[Delta], array_like=True, frozen=True):
    """Requests one page of a stored run's parts, rows or history, starting after the key `after`."""

    command: ClassVar[str] = "mesh.detached.read"
    reply: ClassVar[Any] = Delta

    run_id: str
    section: Section
    after: int = -1
    may_repair: bool = True  # from the other copy


class ShareRows(Request[int], array_like=True, frozen=True):
    """Gives an uploaded run the rows of `source` in the same store; see `SqlCopies.share_rows`."""

    command: ClassVar[str] = "mesh.detached.share_rows"
    reply: ClassVar[Any] = int

    run_id: str
    source: str
    limit: int


class AbortUpload(Request[bool], array_like=True, frozen=True):
    """Deletes the copy of a rejected submission. A copy that an owner has written to is unaffected."""

    command: ClassVar[str] = "mesh.detached.abort"
    reply: ClassVar[Any] = bool

    run_id: str


class PollSubmitter(Request[bool], array_like=True, frozen=True):
    """Requests whether a node is submitting this run or sweep."""

    command: ClassVar[str] = "mesh.detached.submitting"
    reply: ClassVar[Any] = bool

    run_id: str


class LiveProgress(msgspec.Struct):
    """The latest progress of a run, as reported by its owner.

    details: the executor's own report. A status shows its "waiting", "failed" and "failures". waiting_since,
    is_stopping: see `RunStatus`. is_copying: whether a new copy is being written; only a poll's reply says so.
    warnings: a copy of the run's, so that a status need not read the run.
    """

    done: int = 0
    score: float | None = None
    spent_usd: float | None = None
    details: dict[str, Any] | None = None
    waiting_since: float | None = None
    is_stopping: bool = False
    is_copying: bool = False
    warnings: list[str] = []

    @property
    def is_queued(self) -> bool:
        """Whether the run waits for a slot. Hundreds may, so periodic checks of them are rare."""
        return bool(self.details and self.details.get("queued"))


class PollOwner(Request[LiveProgress | None], array_like=True, frozen=True):
    """Requests a run's progress; None if the node is not working on it. wake: act on the latest record first.

    owner: the node to pass the request on to; None if that fails.
    """

    command: ClassVar[str] = "mesh.detached.poll"
    reply: ClassVar[Any] = LiveProgress | None

    run_id: str
    wake: bool = False
    owner: str = ""


class PauseAtBudget(Request[None], array_like=True, frozen=True):
    """Reports that a job's budget has rejected a request that does not pass its gateway."""

    command: ClassVar[str] = "mesh.jobs.budget"
    reply: ClassVar[Any] = None

    run_id: str
    reason: str


class ExchangeDecision(Request[bytes | None], array_like=True, frozen=True):
    """Requests the decision that a job has stored under a key. If there is none, `value` is stored.

    It is that of a demo selection, the size of a search, the id of a submission, or the models behind one of these.
    is_submission: an attempt gets each value once, so equal keys differ.
    """

    command: ClassVar[str] = "mesh.jobs.decision"
    reply: ClassVar[Any] = bytes | None

    run_id: str
    key: bytes
    value: bytes | None = None
    is_submission: bool = False
