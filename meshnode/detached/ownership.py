"""Claims detached runs, and takes them over from silent owners.

Timeouts only decide when a node tries to claim. Safety comes from the record's epoch and the stores' fences.

The epoch rises with each takeover, and a store checks it in the transaction of each write. Raft holds only that small
record: the run's program, metric, budget, status, owner and copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from msgspec.structs import replace

from channels.rng import chance
from channels.text import readable
from consensus.machines.runs import ACTIVE, ClaimRun, Copy, ReportRun, RunRecord
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_in_text
from meshnode.detached.budget import has_budget
from meshnode.detached.children import pause_job
from meshnode.detached.copy_writer import FENCE_S, CopyWriter
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import (
    AbortUpload,
    IdentifyStore,
    LiveProgress,
    PollOwner,
    ReadCopy,
    ShareRows,
)
from meshnode.detached.pauses import Pause, PauseCause, budget_pause, budget_reason, plain_pause
from meshnode.detached.placement import Placement
from meshnode.detached.restored_runs import collect_later_responses, defer_to_other_hosts
from meshnode.detached.run_traits import RunTraits
from meshnode.detached.status import POLL_S
from meshnode.detached.stored_status import StatusWriter, load_status
from meshnode.detached.transfer import serve_writes
from meshnode.errors import (
    AppError,
    BudgetUsedUp,
    InvalidInput,
    MeshError,
    StorageError,
    TooLarge,
    WorkerCrashed,
)
from meshnode.evaluation.wind_down import WindDown
from meshnode.mesh import Caller, Mesh
from meshnode.models.limits.budget_refusals import BudgetRefusal, take_refusals
from meshnode.models.limits.run_budget import account_of_run, jobs_stopped_by, note_budget
from meshnode.programs.tasks.run_context import run_context
from meshnode.storage.copies import Delta, fence_of

log = get_logger("meshnode.detached")

TICK_S = 0.5
TAKEOVER_S = 5.0  # how long an owner may be silent
CONFIRM_S = 1.0  # between an owner's checks that it has not been replaced
WITNESSES = 3  # nodes that try to reach a silent owner before it is replaced
REJOIN_S = 30.0  # how long a node that has just started may take to find a job's owner
RETRY_S = 5.0  # between a node's attempts at a run that it could not continue
AMEND_S = 20.0
QUEUED_S = 20.0  # between polls of a live owner whose job waits for a slot
PAUSE_GRACE_S = 30.0  # for the rows in flight at a pause or a drain, which would otherwise be paid for twice
CANCEL_GRACE_S = 5.0
MAX_REASON = 500
RESUMES = "; the run resumes by itself once that budget has room"

#: Runs the engine to the end, writing through the writer and updating the progress.
Execute: TypeAlias = Callable[[RunRecord, CopyWriter, LiveProgress], Coroutine[Any, Any, None]]
Amend: TypeAlias = Callable[[CopyWriter], Coroutine[Any, Any, None]]
Outcome: TypeAlias = Literal["queued", "paused", "done", "failed"]


class RunPaused(MeshError):
    """Raised by an executor to pause its run until a user resumes it. model: the one that the cause concerns."""

    def __init__(
        self,
        message: str,
        *,
        retry_after_s: float = 0.0,
        reason: str = "",
        cause: PauseCause = PauseCause.UNKNOWN,
        model: str = "",
    ) -> None:
        super().__init__(message, retry_after_s=retry_after_s, reason=reason)
        self.cause = cause
        self.model = model


@dataclass
class _Owned:
    epoch: int
    writer: CopyWriter
    progress: LiveProgress
    wind_down: WindDown
    is_executing: bool
    is_retry: bool
    refusals: Sequence[BudgetRefusal] = ()
    pause: Pause | None = None

    def stop(self, grace_s: float) -> None:
        self.writer.waits_for_leader = False
        if self.is_executing:
            self.progress.is_stopping = True
            self.wind_down.request(grace_s)

    def follow(self, record: RunRecord) -> None:
        """Stop executing if the record says so."""
        if record.epoch > self.epoch or record.status == "deleted":
            self.writer.is_lost = True
            self.stop(0.0)
        elif record.epoch == self.epoch and record.status != "running":
            is_cancelled = record.status == "cancelled" or (self.is_retry and not record.retry_failed)
            self.stop(CANCEL_GRACE_S if is_cancelled else PAUSE_GRACE_S)


class RunOwnership:
    """Manages the detached runs that this node owns or holds a copy of.

    kind_of: returns a record's kind.
    notified: by run, the event that this node has posted to its webhook. It is stored while this node owns the run.
    """

    def __init__(
        self,
        mesh: Mesh,
        store: LocalStore,
        placement: Placement,
        execute: Execute,
        kind_of: Callable[[RunRecord], RunTraits],
    ) -> None:
        self.kind_of = kind_of
        self._mesh = mesh
        self._store = store
        self._placement = placement
        self._execute = execute
        self._tasks: dict[str, asyncio.Task[None]] = {}  # by run: standing by for it, or owning it
        self._owned: dict[str, _Owned] = {}
        self.notified: dict[str, str] = {}
        self._queued: dict[str, tuple[RunRecord, float]] = {}  # until when these records need no standby
        self._asked: dict[str, set[str]] = {}  # by restored run: the members that were last asked for a later copy
        self._is_open, self._opened_at = False, 0.0
        self._is_closed = False
        mesh.serve(IdentifyStore, lambda _message, _caller: store.describe())
        mesh.serve(ReadCopy, self._on_read)
        serve_writes(mesh, store)
        mesh.serve(ShareRows, lambda one, _caller: store.share_rows(one.run_id, one.source, one.limit))
        mesh.serve(AbortUpload, self._on_abort)
        mesh.serve(PollOwner, self._on_poll)

    async def watch_records(self) -> None:
        """Start and stop work as the records change, until cancelled."""
        self._is_open, self._opened_at = True, asyncio.get_running_loop().time()
        while True:
            self._reconcile()
            await asyncio.sleep(TICK_S)

    @property
    def progress(self) -> dict[str, LiveProgress]:
        """The progress of the runs that this node is working on, by id."""
        return {run_id: owned.progress for run_id, owned in self._owned.items()}

    def owns(self, run_id: str) -> bool:
        """Return whether this node is working on a run."""
        return run_id in self._owned

    def claim(self, record: RunRecord) -> None:
        """Start to become the owner of an inactive run, and to update its copies."""
        self._start(record, self._own)

    async def amend(self, record: RunRecord, write: Amend) -> bool:
        """Claim an inactive run in order to write to it, and return whether that has succeeded."""
        is_written = False

        async def write_once(writer: CopyWriter) -> None:
            nonlocal is_written
            await write(writer)
            is_written = True

        self._start(record, lambda seen: self._own(seen, write_once))
        if (task := self._tasks.get(record.run_id)) is not None:
            await asyncio.wait([task], timeout=AMEND_S)
        return is_written

    def drain(self) -> None:
        """Claim no more runs, and give up each owned one once its rows in flight have finished."""
        self._is_closed = True
        for owned in self._owned.values():
            owned.stop(PAUSE_GRACE_S)

    async def close(self) -> None:
        """Stop all work, so that other nodes take it over. Idempotent."""
        self._is_closed = True
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # Requests.

    async def _on_read(self, message: ReadCopy, _caller: Caller) -> Delta:
        return await self._store.call(
            lambda store: store.read(message.run_id, message.section, message.after), may_repair=message.may_repair
        )

    async def _on_abort(self, message: AbortUpload, _caller: Caller) -> bool:
        await self._store.discard(message.run_id, fence_of(0))
        return True

    async def _on_poll(self, message: PollOwner, _caller: Caller) -> LiveProgress | None:
        if message.owner not in ("", self._mesh.me.node_id):
            with suppress(MeshError):
                return await self._mesh.request(message.owner, message, timeout_s=POLL_S)
            return None
        if message.wake:
            await self._mesh.state.barrier("linearizable", POLL_S)
            self._reconcile()
        owned = self._owned.get(message.run_id)
        return None if owned is None else replace(owned.progress, is_copying=owned.writer.is_copying)

    # Ownership.

    def _reconcile(self) -> None:
        records, now = self._mesh.state.machine.runs, asyncio.get_running_loop().time()
        for run_id, owned in self._owned.items():
            if (record := records.get(run_id)) is not None:
                owned.follow(record)
            else:  # a restore has dropped it, and so its budget
                owned.stop(0.0)
        if self._queued:
            alive = {one.node_id for one in self._mesh.members() if one.state == "alive"}
            for run_id, (seen, until) in list(self._queued.items()):
                if until <= now or seen.owner not in alive or records.get(run_id) is not seen:
                    del self._queued[run_id]
        for record in records.unfinished():
            is_handled = record.run_id in self._tasks or record.run_id in self._queued
            if record.status in ACTIVE and not is_handled and self._may_hold(record):
                self._start(record, self._stand_by)

    def _may_hold(self, record: RunRecord) -> bool:
        """Return whether this node should be a standby for the run.

        A node that only shares a listed store qualifies only if the owner is gone.
        """
        if any(copy.node == self._mesh.me.node_id for copy in record.copies):
            return True
        info = self._store.info
        return (info is None or record.has_copy_in(info.id)) and self._state_of(record.owner) != "alive"

    def _state_of(self, node: str) -> str:
        return next((one.state for one in self._mesh.members() if one.node_id == node), "unknown")

    def _start(self, record: RunRecord, work: Callable[[RunRecord], Coroutine[Any, Any, None]]) -> None:
        async def attempt() -> None:
            try:
                await work(record)
            except MeshError as error:
                log.info("cannot continue a detached run; will retry", run=record.run_id, error=str(error))
                await asyncio.sleep(RETRY_S if isinstance(error, StorageError) else TICK_S)

        if self._is_open and not self._is_closed and record.run_id not in self._tasks:
            task = self._tasks[record.run_id] = asyncio.create_task(attempt(), name=f"run {record.run_id}")
            task.add_done_callback(lambda _: self._tasks.pop(record.run_id))

    async def _stand_by(self, record: RunRecord) -> None:
        """Monitor the run's owner in one epoch, and claim the run if the owner stops working on it."""
        if not record.has_copy_in((await self._store.identify()).id):
            return
        clock = asyncio.get_running_loop().time
        last_contact_at = clock()
        while record.owner != self._mesh.me.node_id and self._state_of(record.owner) not in ("dead", "left"):
            with suppress(MeshError):
                if live := await self._mesh.request(record.owner, PollOwner(record.run_id), timeout_s=POLL_S):
                    last_contact_at = clock()
                    if live.is_queued:
                        self._queued[record.run_id] = record, clock() + QUEUED_S
                        return
            is_rejoining = clock() - self._opened_at < REJOIN_S and self._state_of(record.owner) == "unknown"
            if is_rejoining and self.kind_of(record).waits_for_rejoining_owner:
                last_contact_at = clock()
            if clock() - last_contact_at > TAKEOVER_S:
                break
            await asyncio.sleep(TICK_S)
            now = self._mesh.state.machine.runs.get(record.run_id)
            if now is None or now.epoch != record.epoch or now.status not in ACTIVE or not self._may_hold(now):
                return
        if await self._is_abandoned(record) and not self._is_closed:
            await self._own(record)

    async def _is_abandoned(self, record: RunRecord) -> bool:
        """Return whether other nodes cannot find the owner at work either. Raises NoLeader.

        To a node that was cut off, every owner is silent, and its claim would succeed as soon as it returns.
        """
        me = self._mesh.me.node_id
        if record.owner == me:
            return True
        await self._mesh.state.barrier("linearizable")
        live = (one for one in self._mesh.members() if one.role == "node" and one.state in ("alive", "suspect"))
        others = [one.node_id for one in live if one.node_id not in (me, record.owner)]
        asked = [record.owner, *chance.sample(others, min(WITNESSES, len(others)))]
        poll = PollOwner(record.run_id, wake=True, owner=record.owner)  # so an owner without a leader does not count
        responses = await request_all(self._mesh, asked, poll, timeout_s=POLL_S + TICK_S)
        return not any(responses.replies.values()) and (bool(responses.replies) or not others)

    async def _own(self, seen: RunRecord, amend: Amend | None = None) -> None:
        """Claim a run, execute it if it is active, and make sure that it has two copies."""
        awaited = (await load_status(self._store, seen.run_id)).awaited  # also, do not claim with a broken store
        alive = set(alive_peers(self._mesh))
        if seen.status == "paused" and awaited and awaited.missing(alive) and self._asked.get(seen.run_id) == alive:
            return
        own = Copy((await self._store.identify()).id, self._mesh.me.node_id)
        record = await self._mesh.state.propose(ClaimRun(seen.run_id, seen.epoch, own))
        assert isinstance(record, RunRecord)
        kind = self.kind_of(record)
        writer = CopyWriter(self._mesh, self._store, self._placement.of(kind), record, kind)
        progress, is_running = LiveProgress(record.done, record.score), record.status == "running"
        owned = _Owned(record.epoch, writer, progress, WindDown(record.run_id), is_running, record.retry_failed)
        self._owned[record.run_id] = owned
        if self._is_closed:  # a drain began during the claim
            owned.stop(0.0)
        stored = StatusWriter(record, writer, progress, lambda: self.notified.get(record.run_id))
        must_back_off = False
        try:
            if await defer_to_other_hosts(self._mesh, record, writer):
                self._asked[record.run_id] = alive
                log.info("a restored run has or may have ended since the backup", run=record.run_id)
            elif is_running:
                log.info("coordinating a run", run=record.run_id, epoch=record.epoch)
                status, reason = await self._coordinate(record, writer, owned, stored)
                latest = self._mesh.state.machine.runs.get(record.run_id) or record
                await stored.end(
                    is_waiting=status == "queued" and bool(reason),
                    is_canceled=latest.status == "cancelled",
                    refusals=owned.refusals,
                    pause=owned.pause,
                )
                owned.is_executing = False
                reason = readable(hide_in_text(reason))[:MAX_REASON]
                done, score = owned.progress.done, owned.progress.score
                if writer.is_handed_over:
                    status, reason = "queued", ""
                else:
                    await writer.propose(lambda: ReportRun(record.run_id, record.epoch, status, reason, done, score))
                must_back_off = status == "queued" and bool(reason)
            else:
                await writer.drop_absent_mirror()
                await writer.fence()
                await collect_later_responses(self._mesh, record, writer)
                await stored.begin(has_budget=has_budget(self._mesh, record))
                if amend is not None:
                    await amend(writer)
                if not writer.is_handed_over:
                    await writer.sync()
            await self._mesh.state.barrier("linearizable")  # avoids claiming the outdated record again
        finally:
            writer.close()
            del self._owned[record.run_id]
        if must_back_off:
            await asyncio.sleep(TAKEOVER_S + RETRY_S)  # let the other copy's node try first

    async def _coordinate(
        self, record: RunRecord, writer: CopyWriter, owned: _Owned, stored: StatusWriter
    ) -> tuple[Outcome, str]:
        tasks: list[asyncio.Task[None]] = []
        try:
            await writer.fence()
            await collect_later_responses(self._mesh, record, writer)
            is_budgeted = has_budget(self._mesh, record)
            note_budget(self._mesh, record.run_id, is_budgeted)
            await stored.begin(has_budget=is_budgeted)
            with run_context(budget_usd=record.budget, wind_down=owned.wind_down):
                engine = asyncio.create_task(self._execute(record, writer, owned.progress))
            helpers = (writer.maintain(owned.progress), stored.watch(), owned.wind_down.cancel_when_finished(engine))
            tasks += [engine, *map(asyncio.create_task, helpers)]
            if not writer.kind.waits_for_leader:  # a job confirms its ownership before each request instead
                tasks.append(asyncio.create_task(self._stop_when_cut_off(record.run_id, owned)))
            await asyncio.wait([engine])
            if engine.cancelled():
                return "queued", ""
            engine.result()
            await writer.sync()
        except RunPaused as error:
            owned.pause = plain_pause(record.run_id, error.cause, error.model)
            return "paused", str(error)
        except BudgetUsedUp as error:
            return "paused", await self._pause_at_budget(record.run_id, owned, error)
        except asyncio.CancelledError:
            writer.close()
            raise
        except MeshError as error:
            return "failed" if is_final(error) else "queued", str(error)
        except Exception as error:
            log.error("a detached run failed", run=record.run_id, exc_info=error)
            return "failed", f"{type(error).__name__} in the coordinator; see the log of {self._mesh.me.name}"
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return "done", (owned.progress.details or {}).get("caveats", "")

    async def _stop_when_cut_off(self, run_id: str, owned: _Owned) -> None:
        """Stop a run once neither a leader nor its copies confirm this owner, since it may spend without writing."""
        with suppress(MeshError, TimeoutError):
            while True:
                await asyncio.sleep(CONFIRM_S)
                owned.writer.check()
                try:
                    await self._mesh.state.barrier("linearizable", TAKEOVER_S)  # the record then shows a takeover
                except MeshError:
                    async with asyncio.timeout(FENCE_S):
                        await owned.writer.write(Delta())  # a successor would have fenced a copy
        log.warning("stopping a run that another node may have taken over", run=run_id)
        owned.stop(0.0)

    async def _pause_at_budget(self, run_id: str, owned: _Owned, error: BudgetUsedUp) -> str:
        """Note which budgets have stopped a run, pause the jobs that they stop too, and return the run's reason."""
        refusals = await take_refusals(self._mesh, run_id)
        owned.pause = await budget_pause(self._mesh, run_id, error, refusals)
        if not refusals or any(one.account == account_of_run(run_id) for one in refusals):
            return str(error)  # only a user can raise the run's own budget
        owned.refusals = refusals
        for refusal in refusals:
            for job in jobs_stopped_by(self._mesh, run_id, refusal.account):
                # Before its script learns of this pause, and fails.
                await pause_job(self._mesh, self.kind_of, job, str(error))
        resumes = RESUMES if owned.pause.cause == PauseCause.MESH_BUDGET else ""  # a run's budget never renews
        return budget_reason(self._mesh, owned.pause, error) + resumes


def is_final(error: MeshError) -> bool:
    """Return whether an error fails a detached run, because another attempt or node would meet it again."""
    return type(error) is MeshError or isinstance(error, AppError | InvalidInput | TooLarge | WorkerCrashed)
