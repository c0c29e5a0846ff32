"""One dollar cap for all model requests of an optimisation, across its trials and across resumptions."""

from __future__ import annotations

from consensus.machines.ledger import NANO, NONE, Limit
from meshnode.evaluation.budget import POLL_S, account_of_run, budget_limit
from meshnode.mesh import Mesh
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.spend_records import GetSpend
from meshnode.models.limits.spend_replication import mesh_spend


async def remaining_budget(mesh: Mesh, run_id: str, budget_usd: float | None) -> float | None:
    """Return a starting or resuming run's budget minus what it has spent, or None for no limit.

    Raises InvalidInput, NoLeader or OutcomeUnknown.
    """
    if budget_usd is None:
        return None
    budget_limit(run_id, budget_usd)
    # A killed process leaves its account behind, whose spending would count twice.
    await commit_limit(mesh.state, Limit(account_of_run(run_id), NONE))
    nodes = {one.node_id for one in mesh.members() if one.state == "alive" and one.role == "node"}
    sums = await mesh_spend(mesh, {*nodes, mesh.me.node_id}, GetSpend("run", only=run_id), POLL_S)
    return max(budget_usd - sum(one.money for one in sums) / NANO, 1 / NANO)  # 0 would mean unlimited
