"""The handle to a sweep, and the end of its budget."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar, cast

from msgspec.structs import replace

from consensus.machines.ledger import NANO, NONE, Limit
from consensus.machines.runs import ACTIVE, SWEEP_ID, UNFINISHED, Status, sweep_of
from meshnode.detached.api import DetachedRuns
from meshnode.errors import InvalidInput, MeshError, MeshTimeout
from meshnode.evaluation.results import Spent
from meshnode.evaluation.spending import spent_by_run, spent_on
from meshnode.jobs.handle import JobHandle
from meshnode.jobs.sweeps.table import SweepMember, SweepStatus
from meshnode.jobs.terms import Prices
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import account_of_run, budget_limit
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.spend_records import MAX_ROWS
from meshnode.runs.score_history import ScoreHistory

T = TypeVar("T")

BATCH = 16  # members that are read or changed concurrently
BUDGET_KEPT_S = 3600.0
_PRECEDENCE: tuple[Status, ...] = ("running", "queued", "paused", "failed", "cancelled", "done")


class SweepHandle:
    """A handle to one sweep. Dropping it does not affect its jobs."""

    def __init__(self, mesh: Mesh, detached: DetachedRuns, sweep_id: str) -> None:
        self.id, self._mesh, self._detached = sweep_id, mesh, detached

    @property
    def jobs(self) -> list[JobHandle]:
        """The members, in order."""
        records = (one for one in self._mesh.state.machine.runs if one.run_id.startswith(f"{self.id}."))
        return [cast("JobHandle", self._detached.handle_of(one)) for one in records if one.status != "deleted"]

    async def progress(self) -> SweepStatus:
        """Return the table so far."""
        jobs, rules = self.jobs, self._mesh.state.machine.ledger.rules(account_of_run(self.id))
        spent = await spent_by_run(self._mesh, is_exact=all(one.status not in ACTIVE for one in jobs))
        members = await _for_each(jobs, lambda job: self._member(job, spent))
        return SweepStatus(
            run=self.id,
            name=jobs[0]._record().spec.name if jobs else "",
            status=next((status for status in _PRECEDENCE if any(one.status == status for one in members)), "deleted"),
            budget=None if rules is None else rules.money / NANO,
            spent_usd=sum(one.cost_usd or 0.0 for one in members),
            names=list(dict.fromkeys(name for one in members for name in one.values)),
            members=members,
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
        """Cancel the unfinished members permanently."""
        await self._mesh.state.barrier("linearizable")
        await self._control(UNFINISHED, JobHandle.cancel, self.jobs[::-1])  # so that no queued one gets a freed slot

    async def pause(self) -> None:
        """Stop the unfinished members until they are resumed."""
        await self._mesh.state.barrier("linearizable")
        await self._control(UNFINISHED, JobHandle.pause, self.jobs[::-1])

    async def resume(self, *, budget_usd: float | None = None, prices: Prices | None = None) -> None:
        """Continue the paused and failed members. budget_usd: a new total for the sweep, including what is spent."""
        await self._mesh.state.barrier("linearizable")
        if all(one.status in ("done", "cancelled") for one in self.jobs):
            raise InvalidInput(f"each member of {self.id} is done or cancelled; submit it again with --reuse {self.id}")
        if budget_usd is not None:
            if self._mesh.state.machine.ledger.rules(account_of_run(self.id)) is None:
                raise InvalidInput(f"{self.id} has no budget to change; submit it again with --reuse and --budget-usd")
            await commit_limit(self._mesh.state, budget_limit(self.id, budget_usd))
        await self._control(("paused", "failed"), lambda job: job.resume(prices=prices), self.jobs)

    async def delete(self) -> None:
        """Delete all members. Raises InvalidInput if one is queued or running."""
        await self._mesh.state.barrier("linearizable")
        if any(one.status in ACTIVE for one in self.jobs):
            raise InvalidInput(f"{self.id} has members that are queued or running; cancel it first")
        await self._control(_PRECEDENCE, JobHandle.delete, self.jobs)

    async def _wait_until_inactive(self, timeout_s: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while (job := next((one for one in self.jobs if one.status in ACTIVE), None)) is not None:
                    await job._wait_until_inactive(None)
        except TimeoutError:
            raise MeshTimeout(f"{self.id} has not ended after {timeout_s:g} s; it continues") from None
        await _for_each(self.jobs, JobHandle._wait_until_stopped)

    async def _control(
        self, statuses: Collection[str], act: Callable[[JobHandle], Awaitable[None]], jobs: list[JobHandle]
    ) -> None:
        async def control(job: JobHandle) -> None:
            try:
                await act(job)
            except InvalidInput:
                await self._mesh.state.barrier("linearizable")
                if job.status in statuses:  # otherwise it has changed meanwhile
                    raise

        await _for_each([one for one in jobs if one.status in statuses], control)

    async def _member(self, job: JobHandle, costliest: dict[str, Spent]) -> SweepMember:
        spent = costliest.get(job.id) if len(costliest) < MAX_ROWS else await spent_on(self._mesh, job.id)
        status = await job._status(job._record(), spent, is_detailed=False)
        cost = None if spent is None or (spent.unpriced_calls and not spent.usd) else spent.usd
        row = SweepMember(run=job.id, status=status.status, reason=status.reason, cost_usd=cost)
        try:
            spec, state = await job.stored.spec(), await job.stored.state()
            checkpoints = (await job._read("history", -1)).checkpoints if state.attempts else []
        except MeshError as error:
            return replace(row, reason=str(error))
        if spent is None and state.attempts <= 1 and not state.replay.requested:
            row = replace(row, cost_usd=0.0)
        score, source = ScoreHistory.load(checkpoints[0] if checkpoints else None).final_score()
        row = replace(row, values=spec.values, score=score, score_from=source, reason=row.reason or state.warning)
        return replace(row, seconds=round(state.seconds, 1), host=state.host)


async def _for_each(jobs: Sequence[JobHandle], work: Callable[[JobHandle], Awaitable[T]]) -> list[T]:
    return [one for at in range(0, len(jobs), BATCH) for one in await asyncio.gather(*map(work, jobs[at : at + BATCH]))]


async def remove_ended_budgets(mesh: Mesh) -> None:
    """Remove the budgets of the sweeps that had ended at two checks in a row, until cancelled.

    One check is not enough: the first members may end before the next ones are submitted.
    """
    ended: set[tuple[str, int]] = set()
    while True:
        await asyncio.sleep(BUDGET_KEPT_S)
        with suppress(MeshError):
            names = (account.removeprefix(account_of_run("")) for account, _ in mesh.state.machine.ledger)
            if sweeps := set(filter(SWEEP_ID.fullmatch, names)):
                await mesh.state.barrier("linearizable")
            records = list(mesh.state.machine.runs)
            sweeps -= {sweep_of(one.run_id) for one in records if one.status in (*UNFINISHED, "failed")}
            sizes = Counter(sweep_of(one.run_id) for one in records)
            before, ended = ended, {(sweep, sizes[sweep]) for sweep in sweeps}
            for sweep, _ in before & ended:
                await commit_limit(mesh.state, Limit(account_of_run(sweep), NONE))
