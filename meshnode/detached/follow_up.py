"""Posts the notifications of detached runs, and resumes those that a shared budget has paused.

The node that last owned a run does both. If it is gone, another node with a copy claims the run first. Everything that
is needed is stored in the copies, so a notification is posted at least once, and twice only after a crash.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any, ClassVar

from consensus.machines.runs import ACTIVE, ControlRun, RunRecord
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.detached.local_store import LocalStore
from meshnode.detached.notifications import WEBHOOK_PART, deliver, message_of
from meshnode.detached.ownership import RunOwnership
from meshnode.detached.pauses import is_awaiting_hosts
from meshnode.detached.status import poll_owner, status_of
from meshnode.detached.stored_status import StoredStatus, load_status, part_in
from meshnode.errors import MeshError
from meshnode.evaluation.spending import spent_on
from meshnode.mesh import Caller, Mesh, Request
from meshnode.models.limits.budget_refusals import has_room

log = get_logger("meshnode.detached")

CHECK_S = 1.0
RESUME_S = 3.0
QUEUED_EVERY = 30  # jobs that wait for a slot are skipped in the other checks
LONG_WAIT_S = 600.0


class CheckRuns(Request[None], array_like=True, frozen=True):
    """Request to follow up on runs now, instead of at the next periodic check."""

    command: ClassVar[str] = "mesh.detached.check"
    reply: ClassVar[Any] = None


async def resume_covered_runs(mesh: Mesh) -> None:
    """Resume the paused runs that a changed budget now covers, so that a following `runs wait` waits for them."""
    owners = {one.owner for one in mesh.state.machine.runs if one.status == "paused" and one.reason}
    if owners:
        await request_all(mesh, owners.intersection(alive_peers(mesh)), CheckRuns(), timeout_s=RESUME_S)
        with suppress(MeshError):
            await mesh.state.barrier("linearizable", RESUME_S)


class RunFollowUp:
    """Follows up on the runs that this node holds a copy of."""

    def __init__(self, mesh: Mesh, store: LocalStore, ownership: RunOwnership) -> None:
        self._mesh = mesh
        self._store = store
        self._ownership = ownership
        self._settled: dict[str, RunRecord] = {}  # nothing is left to do until they change
        self._pending: dict[str, RunRecord] = {}  # to check while the records and the members stay as in `_seen`
        self._seen: object = None
        self._checks = 0
        self._deliveries: dict[str, tuple[str, asyncio.Task[None]]] = {}  # by run: the event and its task
        self._checking = asyncio.Lock()
        mesh.serve(CheckRuns, self._check_now)

    async def run(self) -> None:
        """Check the runs periodically, until cancelled."""
        try:
            while True:
                await asyncio.sleep(CHECK_S)
                if len(self._mesh.state.machine.runs) and await self._store.may_have_copies():
                    async with self._checking:
                        await self._check_all()
        finally:
            tasks = [task for _, task in self._deliveries.values()]
            self._deliveries.clear()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _check_now(self, _request: CheckRuns, _caller: Caller) -> None:
        await self._mesh.state.barrier("linearizable", RESUME_S)
        async with self._checking:
            await self._check_all()

    async def _check_all(self) -> None:
        state = self._mesh.state
        if not state.freshness.is_synced:  # after a restart, the records may be outdated
            return
        present = {one.node_id for one in self._mesh.members() if one.state in ("alive", "suspect")}
        self._checks += 1
        queued = {run for run, one in self._ownership.progress.items() if one.is_queued and self._checks % QUEUED_EVERY}
        if self._seen != (seen := (state.machine.runs.revision, present)):
            self._seen, records = seen, state.machine.runs
            self._settled = {run_id: one for run_id, one in self._settled.items() if records.get(run_id) is one}
            self._pending = {one.run_id: one for one in records if one.run_id not in self._settled}
        for record in sorted(self._pending.values(), key=lambda one: one.spec.created_ms):
            if record.run_id in queued:
                continue
            try:
                is_responsible = record.owner == self._mesh.me.node_id or record.owner not in present
                has_copy = is_responsible and record.has_copy_in((await self._store.identify()).id)
                if not has_copy or record.status == "deleted":
                    self._stop_delivery(record.run_id)
                    del self._pending[record.run_id]
                elif await self._check(record):
                    self._settled[record.run_id] = self._pending.pop(record.run_id)
            except MeshError as error:
                log.debug("cannot follow up on a detached run", run=record.run_id, error=str(error))

    async def _check(self, record: RunRecord) -> bool:
        """Do what is due for a run, and return whether nothing is left."""
        run_id, is_active = record.run_id, record.status in ACTIVE
        if not is_active and self._ownership.owns(run_id):
            return False  # its final status is not stored yet
        url = part_in(await self._store.read(run_id, "parts", WEBHOOK_PART - 1), WEBHOOK_PART)
        may_resume = record.status == "paused" and bool(record.reason)  # a user's pause has no reason
        if url is None and not may_resume:
            return True
        stored = await load_status(self._store, run_id)
        event = None if url is None else _event(record, stored)
        is_due = event not in (None, stored.notified)
        may_resume = may_resume and bool(stored.refusals)
        if not is_due:
            self._stop_delivery(run_id)
        if record.owner != self._mesh.me.node_id:
            if not is_active and (is_due or may_resume):
                self._ownership.claim(record)
        elif url is not None and event is not None and is_due:
            self._notify(record, stored, url.decode(), event)
        if may_resume and record.owner == self._mesh.me.node_id:
            await self._resume_if_room(record, stored)
        if is_awaiting_hosts(record):
            self._ownership.claim(record)  # which asks them, once they are back
            return False
        return not (is_active or is_due or may_resume)

    def _notify(self, record: RunRecord, stored: StoredStatus, url: str, event: str) -> None:
        async def post() -> None:
            polled, spent = await asyncio.gather(poll_owner(self._mesh, record), spent_on(self._mesh, record.run_id))
            kind = self._ownership.kind_of(record)
            status = status_of(self._mesh, record, polled, stored.progress, spent, kind, stored.pause)
            await deliver(url, message_of(status))
            self._ownership.notified[record.run_id] = event

        if self._deliveries.get(record.run_id, ("",))[0] != event:
            self._stop_delivery(record.run_id)
            self._deliveries[record.run_id] = event, asyncio.create_task(post(), name=f"notify {record.run_id}")
        elif self._ownership.notified.get(record.run_id) == event and record.status not in ACTIVE:
            self._ownership.claim(record)  # only an owner can store that it was posted

    def _stop_delivery(self, run_id: str) -> None:
        self._ownership.notified.pop(run_id, None)
        if (delivery := self._deliveries.pop(run_id, None)) is not None:
            delivery[1].cancel()

    async def _resume_if_room(self, record: RunRecord, stored: StoredStatus) -> None:
        if all([await has_room(self._mesh, refusal) for refusal in stored.refusals]):
            await self._mesh.state.barrier("linearizable")
            if self._mesh.state.machine.runs.get(record.run_id) == record:  # no user has paused it meanwhile
                log.info("resuming a run whose budget has room again", run=record.run_id)
                await self._mesh.state.propose(ControlRun(record.run_id, "resume"))


def _event(record: RunRecord, stored: StoredStatus) -> str | None:
    """Identify the event that the run's state calls for, in the same way on every node."""
    if record.status not in ACTIVE:
        return f"{record.status} {stored.epoch}"
    since = None if stored.progress is None else stored.progress.waiting_since
    return f"waiting {since}" if since is not None and time.time() - since >= LONG_WAIT_S else None
