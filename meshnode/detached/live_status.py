"""Follows a detached run's status: its record through the log, and its owner's progress on the real-time channel."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from consensus.machines.composite import Change
from consensus.machines.runs import ACTIVE, UNFINISHED, RunRecord
from meshnode.core.live.service import Topic
from meshnode.detached.messages import LiveProgress
from meshnode.detached.run_traits import RunTraits
from meshnode.detached.status import RunStatus, status_of
from meshnode.evaluation.results import Spent
from meshnode.evaluation.spending import spent_on
from meshnode.mesh import Mesh

FETCH_S = 0.5  # while the owner sends nothing: it is starting, or unreachable
SPEND_S = 3.0


def progress_topic(record: RunRecord) -> Topic[LiveProgress]:
    """Return the topic of one execution of a run. It includes the epoch, so that an earlier one cannot interfere."""
    return Topic(f"mesh.run.{record.run_id}.{record.epoch}", LiveProgress, is_sampled=True)


@contextmanager
def on_record_change(mesh: Mesh, run_id: str | None, notify: Callable[[], None]) -> Iterator[None]:
    """Call `notify` whenever the record of one run, or of any, may have changed on this node."""

    def listen(changes: list[Change]) -> None:
        if not changes or any(isinstance(one, RunRecord) and run_id in (None, one.run_id) for one in changes):
            notify()

    mesh.state.follow()
    stop = mesh.state.listen(listen)
    try:
        yield
    finally:
        stop()


class StatusFollower:
    """Produces one run's statuses. record: returns its record. fetch: builds its status by requests."""

    def __init__(
        self,
        mesh: Mesh,
        record: Callable[[], RunRecord],
        fetch: Callable[[RunRecord, Spent | None], Awaitable[RunStatus]],
        kind: RunTraits,
    ) -> None:
        self._mesh = mesh
        self._record = record
        self._fetch = fetch
        self._kind = kind
        self._wake = asyncio.Event()
        self._live: LiveProgress | None = None
        self._spent: Spent | None = None

    async def statuses(self) -> AsyncGenerator[RunStatus]:
        """Yield the current status, and then each change. A slow reader gets only the newest."""
        run_id, execution, last = self._record().run_id, None, None
        self._spent = await spent_on(self._mesh, run_id, is_exact=False)
        with ExitStack() as stack:
            stack.enter_context(on_record_change(self._mesh, run_id, self._wake.set))
            stack.callback(asyncio.create_task(self._refresh_spend(run_id)).cancel)
            watch = stack.enter_context(ExitStack())
            while True:
                self._wake.clear()
                record = self._record()
                if record.status == "running" and execution != (record.owner, record.epoch):
                    watch.close()
                    execution, self._live = (record.owner, record.epoch), None
                    watch.callback(self._mesh.live.watch(progress_topic(record), self._on_progress, node=record.owner))
                status, timeout_s = await self._status(record, last, execution == (record.owner, record.epoch))
                if status != last:
                    yield (last := status)
                with suppress(TimeoutError):
                    async with self._mesh.state.freshness.lifetime.guard(), asyncio.timeout(timeout_s):
                        await self._wake.wait()

    async def _status(
        self, record: RunRecord, last: RunStatus | None, is_watched: bool
    ) -> tuple[RunStatus, float | None]:
        """Return the status, and for how long it holds unless a change is reported."""
        if record.status not in ACTIVE and self._live is None and last is not None:
            self._spent = await spent_on(self._mesh, record.run_id, is_exact=False) or self._spent
        live = self._live if is_watched and record.status in (*UNFINISHED, "cancelled") else None
        done = last.done if last is not None and last.epoch == record.epoch else 0  # a fetch may overtake an update
        has_stored_pause = record.status == "paused" and bool(record.reason)
        if live is not None and live.details is not None and live.done >= done and not has_stored_pause:
            return status_of(self._mesh, record, live, None, self._spent, self._kind), None
        status = await self._fetch(record, self._spent)
        return status, FETCH_S if record.status in ACTIVE or status.is_stopping else None

    def _on_progress(self, _owner: str, live: LiveProgress | None) -> None:
        self._live = live
        self._wake.set()

    async def _refresh_spend(self, run_id: str) -> None:
        while True:
            await asyncio.sleep(SPEND_S)
            if (record := self._mesh.state.machine.runs.get(run_id)) is not None and record.status == "running":
                self._spent = await spent_on(self._mesh, run_id, is_exact=False) or self._spent
                self._wake.set()
