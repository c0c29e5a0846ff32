"""A run's dollar budget, which is an account in the ledger for as long as the run executes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog

from consensus.machines.ledger import NANO, NONE, Limit, Rules
from meshnode.errors import InvalidInput, MeshError
from meshnode.mesh import Mesh
from meshnode.models.limits import spend_records
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.spend_replication import mesh_spend, replica_candidates

log = structlog.get_logger("meshnode.models")

REQUEST_S = 2.0


def account_of_run(run_id: str) -> str:
    """Return the name of a run's account in the ledger."""
    return f"run {run_id}"


def budget_limit(run_id: str, budget: float) -> Limit:
    """Return the command that limits a run to `budget` dollars. Raises InvalidInput."""
    if not 0 < budget < 1e6:
        raise InvalidInput(f"budget must be a dollar amount above 0 and below a million, got {budget}")
    return Limit(account_of_run(run_id), Rules(money=round(budget * NANO)))


@asynccontextmanager
async def within_budget(mesh: Mesh, run_id: str, budget: float | None) -> AsyncIterator[None]:
    """Limit a run's model spending, earlier executions included, to `budget` dollars; None means unlimited.

    Raises InvalidInput, StorageError, NoLeader or OutcomeUnknown.
    """
    if budget is None:
        yield
        return
    budget_limit(run_id, budget)
    # A killed process leaves its account behind, whose spending would count twice.
    await commit_limit(mesh.state, Limit(account_of_run(run_id), NONE))
    await commit_budget(mesh, run_id, budget, await charged_usd(mesh, run_id))
    try:
        yield
    finally:
        try:
            await asyncio.shield(commit_limit(mesh.state, Limit(account_of_run(run_id), NONE)))
        except MeshError as error:
            log.warning("could not remove the budget of a finished run", run=run_id, error=str(error))


async def commit_budget(mesh: Mesh, run_id: str, budget_usd: float, earlier_usd: float) -> None:
    """Set the limit of a run's account. earlier_usd: the run's spending before the account was opened."""
    await commit_limit(mesh.state, budget_limit(run_id, max(budget_usd - earlier_usd, 1 / NANO)))  # 0 is unlimited


async def charged_usd(mesh: Mesh, run_id: str) -> float:
    """Return a run's recorded spending, unconfirmed reservations included. Raises StorageError."""
    nodes = {mesh.me.node_id, *(member.node_id for member in replica_candidates(mesh))}
    sums = await mesh_spend(mesh, nodes, spend_records.GetSpend("run", only=run_id), REQUEST_S)
    return sum(one.money for one in sums) / NANO
