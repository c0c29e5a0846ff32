"""Applies a detached run's budget to its whole life.

The run's account in the ledger outlives an owner, so spending carries over pauses and takeovers. But there is no
account before a run gets a budget, nor after it is done. What a new account has not seen is stored with the run.
"""

from __future__ import annotations

from msgspec.structs import replace

from consensus.machines.runs import RunRecord
from meshnode.detached.copy_writer import CopyWriter
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import account_of_run, charged_usd, commit_budget
from meshnode.storage.copies import Delta

EARLIER_USD = "spent_earlier_usd"  # the run setting


async def apply_budget(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Limit the account of a claimed run to what its budget allows, and those of the done jobs that pay for it."""
    machine = mesh.state.machine
    for job in filter(None, map(machine.runs.get, machine.runs.payers.get(record.run_id, ()))):
        if job.budget is not None and machine.ledger.rules(account_of_run(job.run_id)) is None:
            await commit_budget(mesh, job.run_id, job.budget, await charged_usd(mesh, job.run_id))
    if record.budget is None:
        return
    run = await writer.store.call(lambda store: store.load_run(record.run_id))
    earlier_usd = run.settings.get(EARLIER_USD, 0.0)
    await mesh.state.barrier("linearizable")
    is_new_account = machine.ledger.rules(account_of_run(record.run_id)) is None
    if is_new_account and record.epoch > 1 and (charged := await charged_usd(mesh, record.run_id)) > earlier_usd:
        earlier_usd = charged
        await writer.write(Delta(replace(run, settings={**run.settings, EARLIER_USD: charged})))
    await commit_budget(mesh, record.run_id, record.budget, earlier_usd)
