"""The handle to a sweep."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import cast

from consensus.machines.ledger import NANO
from consensus.machines.runs import ACTIVE, UNFINISHED, Action, RunRecord, Status, member_id, member_number
from meshnode.core.server_audit import AuditedChange, audited
from meshnode.detached.api import DetachedRuns
from meshnode.detached.follow_up import resume_covered_runs
from meshnode.detached.messages import LiveProgress
from meshnode.detached.pauses import pause_of, sweep_pause
from meshnode.detached.status import catch_up, poll_owner, status_of
from meshnode.errors import InvalidInput, MeshError, MeshTimeout
from meshnode.evaluation.results import Spent
from meshnode.evaluation.spending import spent_by_run
from meshnode.jobs.handle import JobHandle
from meshnode.jobs.sweeps.reports import MemberReport, collect_reports, report_of
from meshnode.jobs.sweeps.table import SweepMember, SweepStatus
from meshnode.jobs.terms import Prices
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import account_of_run, budget_limit
from meshnode.models.limits.set_limit import commit_limit

BATCH = 16  # members that are read or changed concurrently
SUBMISSION_POLL_S = 0.2
_PRECEDENCE: tuple[Status, ...] = ("running", "queued", "paused", "failed", "cancelled", "done")


class SweepHandle:
    """A handle to one sweep. Dropping it does not affect its jobs."""

    def __init__(self, mesh: Mesh, detached: DetachedRuns, sweep_id: str) -> None:
        self.id, self._mesh, self._detached = sweep_id, mesh, detached

    @property
    def jobs(self) -> list[JobHandle]:
        """The members, in order."""
        return [self._job(one) for one in self._records() if one.status != "deleted"]

    async def progress(self) -> SweepStatus:
        """Return the table so far."""
        is_submitting = await self._is_submitting()
        records, missing = [one for one in self._records() if one.status != "deleted"], self._missing()
        is_exact = all(one.status not in ACTIVE for one in records)
        spent = await spent_by_run(self._mesh, prefix=self.id, is_exact=is_exact)
        stored, polled = await collect_reports(self._mesh, records)
        unread = [one for one in records if one.run_id not in stored]
        reports = stored | dict(zip((one.run_id for one in unread), await _for_each(unread, self._read), strict=True))
        unpolled = [one for one in records if one.run_id not in polled]
        for record, live in zip(unpolled, await _for_each(unpolled, partial(poll_owner, self._mesh)), strict=True):
            polled[record.run_id] = live
        members = [self._row(one, reports[one.run_id], polled[one.run_id], spent.get(one.run_id)) for one in records]
        statuses = {one.status for one in members} | ({"queued"} if is_submitting else set())
        status: Status = next((status for status in _PRECEDENCE if status in statuses), "deleted")
        reason = ""
        if missing and records:
            status = "failed" if status == "done" else status
            reason = f"{missing} of its {records[0].spec.total} jobs " + (
                "are still being submitted"
                if is_submitting
                else f"are missing, because its submission was interrupted; submit it again with --reuse {self.id}"
            )
        return SweepStatus(
            run=self.id,
            name=records[0].spec.name if records else "",
            status=status,
            budget=self._budget_usd(),
            spent_usd=sum(one.cost_usd or 0.0 for one in members),
            names=list(dict.fromkeys(name for one in members for name in one.values)),
            members=members,
            unconfirmed_usd=sum(one.unconfirmed_usd for one in spent.values()),
            missing=missing,
            reason=reason,
            pause=sweep_pause(self.id, [one.pause for one in members if one.pause]),
        )

    async def wait(self, timeout_s: float | None = None) -> SweepStatus:
        """Wait until no member is queued or running, and return the table, also if some failed. Raises MeshTimeout."""
        await self._wait_until_inactive(timeout_s)
        return await self.progress()

    async def download(self, folder: str | os.PathLike[str]) -> dict[str, Path]:
        """Write the table as `sweep.csv`, and each member's files into its own folder. Returns these by run id."""
        table = await self.progress()
        await asyncio.to_thread(table.save, Path(folder))
        folders = {run: Path(folder, name) for run, name in table.folders().items()}
        for job in self.jobs:
            await job.download(folders[job.id])
        return folders

    async def cancel(self) -> None:
        """Cancel the unfinished members permanently. A submission in flight then ends."""
        await self._stop("cancel")

    async def pause(self) -> None:
        """Stop the unfinished members until they are resumed, including those that are still being submitted."""
        await self._stop("pause")

    async def resume(self, *, budget_usd: float | None = None, prices: Prices | None = None) -> None:
        """Continue the paused and failed members.

        Args:
            budget_usd: a new total for the sweep, including what is spent.
        """
        await self._mesh.state.barrier("linearizable")
        if all(one.status in ("done", "cancelled") and not self._has_children(one) for one in self.jobs):
            raise InvalidInput(f"each member of {self.id} is done or cancelled; submit it again with --reuse {self.id}")
        previous_usd = self._budget_usd()
        if budget_usd is not None and previous_usd is None:
            raise InvalidInput(f"{self.id} has no budget to change; submit it again with --reuse and --budget-usd")
        async with self._audited("resume") as change:
            if budget_usd is not None:
                change.details |= {"previous_budget_usd": previous_usd, "budget_usd": float(budget_usd)}
                await commit_limit(self._mesh.state, budget_limit(self.id, budget_usd))
                change.has_happened = True
            await self._control(("paused", "failed"), "resume", change, self.jobs, prices)
        if budget_usd is not None and any(map(self._has_children, self.jobs)):
            await resume_covered_runs(self._mesh)

    async def delete(self) -> None:
        """Delete all members. Raises InvalidInput if one is queued or running."""
        await self._mesh.state.barrier("linearizable")
        if await self._is_submitting() or any(one.status in ACTIVE or self._has_children(one) for one in self.jobs):
            raise InvalidInput(f"{self.id} has members that are active, or have unfinished children; cancel it first")
        if missing := self._missing():  # the first of them may be half uploaded
            total = self._records()[0].spec.total
            await self._detached.submitter.discard(member_id(self.id, total - missing + 1, total))
        async with self._audited("delete") as change:
            await self._control(_PRECEDENCE, "delete", change, self.jobs)

    def _audited(self, action: Action) -> AbstractAsyncContextManager[AuditedChange]:
        name = next((one.spec.name for one in self._records()), "")
        return audited(self._mesh, f"run.{action}", target=self.id, name=name or None)

    def _budget_usd(self) -> float | None:
        return self._mesh.state.machine.ledger.budget(account_of_run(self.id)) / NANO or None

    def _records(self) -> list[RunRecord]:
        """Return the members' records, including the deleted ones, in order."""
        return self._mesh.state.machine.runs.with_members(self.id)

    def _job(self, record: RunRecord) -> JobHandle:
        return cast("JobHandle", self._detached.handle_of(record))

    def _has_children(self, job: JobHandle) -> bool:
        return bool(self._mesh.state.machine.runs.unfinished_children(job.id))

    def _missing(self) -> int:
        """Return how many members have not been submitted. They are submitted in order."""
        records = self._records()
        return max(0, records[-1].spec.total - member_number(records[-1].run_id)) if records else 0

    async def _is_submitting(self) -> bool:
        """Return whether more members may come. If not, this node's records have all of them, unless it is cut off."""
        if not self._missing():
            return False
        if await self._detached.submitter.is_in_flight(self.id):
            return True
        await catch_up(self._mesh)
        return False

    async def _wait_until_inactive(self, timeout_s: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while await self._is_submitting():  # noqa: ASYNC110 - a submitter that dies reports nothing
                    await asyncio.sleep(SUBMISSION_POLL_S)
                while active := [one for one in self.jobs if one.status in ACTIVE]:
                    for job in active:
                        await job._wait_until_inactive(None)
        except TimeoutError:
            raise MeshTimeout(f"{self.id} has not ended after {timeout_s:g} s; it continues") from None
        await _for_each(self.jobs, JobHandle._wait_until_stopped)

    async def _stop(self, action: Action) -> None:
        """Apply an action to the members so far, and to each further one until the submission has ended."""
        seen: set[str] = set()
        async with self._audited(action) as change:
            while True:
                await self._mesh.state.barrier("linearizable")
                is_submitting = await self._is_submitting()
                jobs = [one for one in self.jobs if one.id not in seen]
                seen.update(one.id for one in jobs)
                await self._control(UNFINISHED, action, change, jobs[::-1])  # so that no queued one gets a freed slot
                if not is_submitting:
                    return
                await asyncio.sleep(SUBMISSION_POLL_S)

    async def _control(
        self,
        statuses: Collection[str],
        action: Action,
        change: AuditedChange,
        jobs: list[JobHandle],
        prices: Prices | None = None,
    ) -> None:
        async def control(job: JobHandle) -> None:
            try:
                if prices:
                    await job._add_prices(prices)
                await job._control(action, change)
            except InvalidInput:
                await self._mesh.state.barrier("linearizable")
                if job.status in statuses:  # otherwise it has changed meanwhile
                    raise

        await _for_each([one for one in jobs if one.status in statuses or self._has_children(one)], control)

    async def _read(self, record: RunRecord) -> MemberReport | MeshError:
        """Read one member from any of its copies."""
        job = self._job(record)
        try:
            spec, state = await job.stored.spec(), await job.stored.state()
            checkpoints = (await job._read("history", -1)).checkpoints if state.attempts else []
        except MeshError as error:
            return error
        pause = (await job._stored_status()).pause if record.status == "paused" else None
        return report_of(spec, state, checkpoints[0] if checkpoints else None, pause)

    def _row(
        self,
        record: RunRecord,
        report: MemberReport | MeshError,
        polled: LiveProgress | MeshError | None,
        spent: Spent | None,
    ) -> SweepMember:
        status = status_of(self._mesh, record, polled, None, spent, self._detached.kind_of(record))
        cost = None if spent is None or (spent.unpriced_calls and not spent.usd) else spent.usd
        if isinstance(report, MeshError):
            return SweepMember(
                run=record.run_id, status=status.status, reason=str(report), cost_usd=cost, pause=status.pause
            )
        is_done = record.status == "done"  # otherwise the last evaluation may be only a baseline
        return SweepMember(
            run=record.run_id,
            status=status.status,
            reason=status.reason or report.warning,
            cost_usd=0.0 if spent is None and report.is_free else cost,
            values=report.values,
            score=report.score if is_done else None,
            score_from=report.score_from if is_done else "",
            seconds=report.seconds,
            host=report.host,
            warnings=report.warnings,
            pause=pause_of(record, report.pause),
        )


async def _for_each[M, T](items: Sequence[M], work: Callable[[M], Awaitable[T]]) -> list[T]:
    batches = (items[at : at + BATCH] for at in range(0, len(items), BATCH))
    return [one for batch in batches for one in await asyncio.gather(*map(work, batch))]
