"""Opens and removes the accounts of runs and sweeps in state formats below `formats.RUN_ACCOUNTS`.

In those formats a run's commands leave the ledger alone, so nodes send limits of their own. In later formats,
`consensus.machines.run_accounts` does this work.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

from msgspec.structs import replace

from consensus.machines.formats import RUN_ACCOUNTS
from consensus.machines.ledger import NANO, NONE, Limit
from consensus.machines.runs import SWEEP_ID, UNFINISHED, RunRecord, sweep_of
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.detached.run_kind import RunKind
from meshnode.detached.status import poll_owner
from meshnode.detached.submission import Submitter
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import account_of_run, charged_usd, commit_budget
from meshnode.models.limits.set_limit import commit_limit
from meshnode.storage.copies import Delta

EARLIER_USD = "spent_earlier_usd"  # the run setting with the spending that its account has not seen
BUDGET_KEPT_S = 3600.0


def is_earlier_format(mesh: Mesh) -> bool:
    """Return whether nodes must open and remove accounts. After an outdated True, their limits are harmless."""
    return mesh.state.machine.format < RUN_ACCOUNTS


async def open_accounts(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Limit the account of a claimed run to what its budget allows, and those of the done jobs that pay for it."""
    machine = mesh.state.machine
    for job in filter(None, map(machine.runs.get, machine.runs.payers.get(record.run_id, ()))):
        if job.budget is not None and machine.ledger.rules(account_of_run(job.run_id)) is None:
            await commit_budget(mesh, job.run_id, job.budget, await charged_usd(mesh, job.run_id))
    if record.budget is None:
        return
    run = await writer.store.call(lambda store: store.load_run(record.run_id))
    earlier_usd = run.settings.get(EARLIER_USD, 0.0)
    is_new_account = machine.ledger.rules(account_of_run(record.run_id)) is None
    if is_new_account and record.epoch > 1 and (charged := await charged_usd(mesh, record.run_id)) > earlier_usd:
        earlier_usd = charged
        await writer.write(Delta(replace(run, settings={**run.settings, EARLIER_USD: charged})))
    await commit_budget(mesh, record.run_id, record.budget, earlier_usd)


async def open_sweep_account(mesh: Mesh, sweep_id: str, budget_usd: float | None) -> None:
    """Limit a sweep's account before its first member is created."""
    if budget_usd is not None and is_earlier_format(mesh):
        await commit_budget(mesh, sweep_id, budget_usd, 0.0)


async def change_budget_of_done_job(mesh: Mesh, run_id: str, before_usd: float, budget_usd: float) -> None:
    """Change the account of a job that is done, which no owner will do, for its children."""
    if is_earlier_format(mesh) and (rules := mesh.state.machine.ledger.rules(account_of_run(run_id))) is not None:
        await commit_budget(mesh, run_id, budget_usd, before_usd - rules.money / NANO)


async def remove_ended_account(mesh: Mesh, record: RunRecord) -> None:
    """Remove the account of a run that has ended, once no row is in flight. Raises MeshError."""
    state, run_id = mesh.state, record.run_id
    if (
        is_earlier_format(mesh)
        and record.status in ("done", "cancelled", "deleted")
        and state.machine.ledger.rules(account := account_of_run(run_id)) is not None
        and not state.machine.runs.unfinished_children(run_id)
        and not isinstance(await poll_owner(mesh, record), LiveProgress)
    ):
        await state.barrier("linearizable")  # a retried run needs its budget, and so does a retried child
        if state.machine.runs.get(run_id) == record and not state.machine.runs.unfinished_children(run_id):
            await state.propose(Limit(account, NONE))


async def remove_ended_sweep_accounts(mesh: Mesh, submitter: Submitter, kinds: Mapping[str, RunKind]) -> None:
    """Remove the budgets of the sweeps that had ended at two checks in a row, until cancelled.

    A budget stays while its sweep is being submitted, and while it applies to a run that can continue, which includes
    a done child whose failed rows can be retried. One check is not enough, because a submitter may miss the poll.
    """

    def can_continue(run: RunRecord) -> bool:
        kind = kinds.get(run.spec.kind)
        return run.status in (*UNFINISHED, "failed") or (run.status == "done" and bool(kind and kind.retries_rows))

    ended: set[tuple[str, int]] = set()
    while True:
        await asyncio.sleep(BUDGET_KEPT_S)
        if not is_earlier_format(mesh):
            continue  # a restore can bring an earlier format back
        with suppress(MeshError):
            names = (account.removeprefix(account_of_run("")) for account, _ in mesh.state.machine.ledger)
            # Poll before reading the records, so that they include the members of a submission that has just ended.
            if sweeps := {one for one in filter(SWEEP_ID.fullmatch, names) if not await submitter.is_in_flight(one)}:
                await mesh.state.barrier("linearizable")
            records = list(runs := mesh.state.machine.runs)
            open_runs = (one.run_id for one in records if can_continue(one))
            sweeps.difference_update(*map(runs.charged_with, open_runs))
            sizes = Counter(sweep_of(one.run_id) for one in records)
            before, ended = ended, {(sweep, sizes[sweep]) for sweep in sweeps}
            for sweep, _ in before & ended:
                await commit_limit(mesh.state, Limit(account_of_run(sweep), NONE))
