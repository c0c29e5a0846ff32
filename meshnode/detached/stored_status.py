"""The part of a detached run's status that its replicated record has no room for, stored in the run's copies."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import RunRecord, RunSpec
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.core.text.json_text import from_json, to_json
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress
from meshnode.detached.pauses import Pause
from meshnode.errors import MeshError
from meshnode.models.limits.budget_refusals import BudgetRefusal
from meshnode.storage.copies import STATUS_PART, Delta, Part

log = get_logger("meshnode.detached")

WATCH_S = 0.5
SAVE_S = 10.0
GAP_S = 30.0  # a wait outlasts this long without a reason, since retries and takeovers hide the reason briefly


class AwaitedHosts(msgspec.Struct, frozen=True):
    """The nodes that may have a later outcome of a restored run; see `restored_runs`.

    has_paused: the run was paused for them, so a user has decided if it is running again.
    names: by id, for the nodes that the mesh may no longer list.
    """

    nodes: list[str]
    has_paused: bool = False
    names: dict[str, str] = {}

    def missing(self, responding: Collection[str]) -> list[str]:
        """Return the silent nodes."""
        return [node for node in self.nodes if node not in responding]


class StoredStatus(msgspec.Struct, frozen=True):
    """The latest status that an owner has stored.

    epoch: that of the latest execution. refusals: the shared budgets that paused it. notified: the last event that was
    posted to its webhook. pause: why that execution paused itself. awaited: set by a restore. spec and
    has_budget: for a record that is lost; see `lost_records`. is_canceled: a user canceled the latest execution.
    """

    epoch: int = 0
    progress: LiveProgress | None = None
    refusals: Sequence[BudgetRefusal] = ()
    notified: str = ""
    pause: Pause | None = None
    awaited: AwaitedHosts | None = None
    spec: RunSpec | None = None
    has_budget: bool = False
    is_canceled: bool = False


def part_in(page: Delta, number: int) -> bytes | None:
    """Return a part's data from the page that starts at its number, or None if the run has no such part."""
    return next((part.data for part in page.parts if part.number == number), None)


def status_in(page: Delta) -> StoredStatus:
    """Decode the page that starts at `STATUS_PART`. Runs of earlier releases have an empty status."""
    return decode_status(part_in(page, STATUS_PART))


def decode_status(data: bytes | None) -> StoredStatus:
    """Decode the data of `STATUS_PART`, if there is any."""
    try:
        status: StoredStatus = from_json(data or b"{}", StoredStatus)
    except UNDECODABLE:
        return StoredStatus()
    return status


def first_status(warnings: list[str]) -> Part:
    """Return the status of a run whose submission has warnings."""
    return status_part(StoredStatus(progress=LiveProgress(warnings=warnings)))


def status_part(status: StoredStatus) -> Part:
    """Encode a status."""
    return Part(STATUS_PART, to_json(msgspec.to_builtins(status)))


async def load_status(store: LocalStore, run_id: str) -> StoredStatus:
    """Read a run's status from this node's copy. Raises StorageError."""
    return status_in(await store.read(run_id, "parts", STATUS_PART - 1))


class WaitClock:
    """Tracks since when a run has been waiting without finishing any work. Times are Unix times.

    before: the progress of the previous owner, whose wait continues.
    """

    def __init__(self, now: float, before: LiveProgress | None) -> None:
        self._since = None if before is None else before.waiting_since
        self._done = 0 if before is None or self._since is None else before.done
        self._evaluated = 0
        self._reason_at = now

    def update(self, now: float, progress: LiveProgress) -> float | None:
        """Return the start of the current wait, or None if the run is not waiting."""
        details = progress.details or {}
        evaluated = details.get("evaluated", 0)  # an optimization's rows
        if progress.done > self._done or evaluated > self._evaluated or now - self._reason_at > GAP_S:
            self._since = None
        self._done, self._evaluated = max(self._done, progress.done), evaluated
        if details.get("waiting"):
            self._since, self._reason_at = self._since or now, now
        return self._since


class StatusWriter:
    """Stores a run's status during one epoch. notified: returns the event that this node has posted, if any."""

    def __init__(
        self, record: RunRecord, writer: CopyWriter, live: LiveProgress, notified: Callable[[], str | None]
    ) -> None:
        self._record = record
        self._writer = writer
        self._live = live
        self._notified = notified
        self._stored: StoredStatus | None = None

    async def begin(self, *, has_budget: bool) -> None:
        """Load the status, and store that an execution has begun or an event was posted. Call after fencing."""
        self._stored = stored = await load_status(self._writer.store, self._record.run_id)
        if self._record.status == "running":
            self._live.waiting_since = None if stored.progress is None else stored.progress.waiting_since
            stored = replace(stored, epoch=self._record.epoch, refusals=(), pause=None)
            stored = replace(stored, spec=self._record.spec, has_budget=has_budget)
        await self._save(stored)

    async def watch(self) -> None:
        """Time the run's waits and store its progress periodically, until cancelled."""
        assert self._stored is not None, "call begin() first"
        clock, saved_at = WaitClock(time.time(), self._stored.progress), time.monotonic()
        while True:
            await asyncio.sleep(SAVE_S if self._live.is_queued and self._live.waiting_since else WATCH_S)
            self._live.waiting_since = clock.update(time.time(), self._live)
            if time.monotonic() - saved_at >= SAVE_S or self._notified() not in (None, self._stored.notified):
                saved_at = time.monotonic()
                await self._save_progress(self._live.waiting_since, (), None, is_canceled=False)

    async def end(
        self, *, is_waiting: bool, is_canceled: bool, refusals: Sequence[BudgetRefusal], pause: Pause | None
    ) -> None:
        """Store the final progress, if this node still can. is_waiting: the run could not continue, and is retried."""
        waiting_since = (self._live.waiting_since or time.time()) if is_waiting else None
        await self._save_progress(waiting_since, refusals, pause, is_canceled=is_canceled)

    async def _save_progress(
        self, waiting_since: float | None, refusals: Sequence[BudgetRefusal], pause: Pause | None, *, is_canceled: bool
    ) -> None:
        if (stored := self._stored) is None:
            return
        latest = self._live if self._live.details is not None else stored.progress or self._live
        progress = replace(
            latest, waiting_since=waiting_since, is_stopping=False, warnings=self._live.warnings or latest.warnings
        )
        try:
            await self._save(
                replace(stored, progress=progress, refusals=refusals, pause=pause, is_canceled=is_canceled)
            )
        except MeshError as error:
            log.debug("cannot store the status of a detached run", run=self._record.run_id, error=str(error))

    async def _save(self, status: StoredStatus) -> None:
        status = replace(status, notified=self._notified() or status.notified)
        if status != self._stored:
            await self._writer.write(Delta(parts=[status_part(status)]))
            self._stored = status
