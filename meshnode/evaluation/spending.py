"""A run's model spending, and diagnosis of the limits that slow it down."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from channels.rng import chance
from consensus.machines.ledger import NANO
from meshnode.core.fan_out import request_all
from meshnode.errors import MeshError
from meshnode.evaluation.results import Spent
from meshnode.mesh import Mesh, Request
from meshnode.models.limits import spend_records
from meshnode.models.limits.run_budget import with_children
from meshnode.models.limits.service import GetQuotaWaiters
from meshnode.models.limits.spend_replication import mesh_spend, replica_candidates, spend_report, unreachable_sources
from meshnode.models.routing.advertisements import GetOffers
from meshnode.models.routing.retry_waiters import GetRetryWaiters
from meshnode.programs.tasks.run_context import current_run

POLL_S = 2.0
SLOW_S = 25.0  # rows per second; faster runs report no wait reason
SAMPLED_NODES = 16  # nodes per poll; repeated sampling soon finds a congested one


async def spent_on(mesh: Mesh, run_id: str, *, is_exact: bool = True) -> Spent | None:
    """Return a run's spending as the nodes have recorded it, or None if there is none or it is unknown."""
    return (await spent_by_run(mesh, run_id, is_exact=is_exact)).get(run_id)


async def spent_by_run(mesh: Mesh, only: str = "", *, prefix: str = "", is_exact: bool = True) -> dict[str, Spent]:
    """Return the known spending by run id: of one run, or else of the costliest ones whose ids have this prefix.

    That of a job includes the runs that it has submitted.
    is_exact: ask every node, as a final result needs. Repeated reports must not; see `spend_report`.
    """
    query = spend_records.GetSpend("run", only=only, prefix=prefix)
    try:
        sums = await with_children(
            mesh, query, lambda one: _exact_spend(mesh, one) if is_exact else spend_report(mesh, one, POLL_S)
        )
    except MeshError:
        return {}
    lacks = tuple(unreachable_sources(mesh))
    return {
        one.name: Spent(
            one.reported / NANO, one.calls, one.prompt, one.completion, one.unpriced, one.cut_off / NANO, lacks
        )
        for one in sums
    }


def updated_totals(mesh: Mesh, stored: Spent, cost_usd: float | None, recorded: Spent | None) -> dict[str, Any]:
    """Return a stored result's "spent" and, if it has one, "cost_usd", with the records that have arrived since.

    The stored figures stand if records were lost. A node that has gone since the run ended is not marked as lacking.
    """
    spent = stored if recorded is None or recorded.calls < stored.calls else recorded
    if spent is recorded:
        members = mesh.members()
        back = {one.name for one in members} - {one.name for one in members if one.state not in ("alive", "left")}
        spent = replace(spent, lacks=tuple(name for name in stored.lacks if name not in back))
    return {"spent": spent} | ({} if cost_usd is None else {"cost_usd": max(cost_usd, spent.usd)})


async def _exact_spend(mesh: Mesh, query: spend_records.GetSpend) -> list[spend_records.SpendTotal]:
    here = mesh.request(mesh.me.node_id, GetOffers(), timeout_s=POLL_S)
    (offered,) = await asyncio.gather(here, return_exceptions=True)
    if isinstance(offered, BaseException):  # e.g. a mesh without models; must not fail the evaluation
        return []
    nodes = {one.node_id for one in offered if one.offers}
    nodes.update(member.node_id for member in replica_candidates(mesh))  # any node may hold records or copies
    return await mesh_spend(mesh, {*nodes, mesh.me.node_id}, query, POLL_S)


async def report_wait_reasons(
    mesh: Mesh,
    run_id: str,
    done: Callable[[], int],
    crowded: Callable[[], str | None],
    report: Callable[[str | None], None],
) -> None:
    """Report why rows are slow (rate limits, server errors or competing work) until cancelled."""
    while True:
        before = done()
        await asyncio.sleep(POLL_S)
        report(await _waiting(mesh, run_id) or crowded() if done() - before < SLOW_S * POLL_S else None)


async def _waiting(mesh: Mesh, run_id: str) -> str | None:
    is_in_job = current_run().job_sizes is not None  # then its requests wait under the job's id
    runs = () if is_in_job else (run_id, *mesh.state.machine.runs.charged_with(run_id))
    sampled = _sample(mesh)
    if limit := await _top_reason(mesh, sampled, GetQuotaWaiters(runs)):
        return f"waiting for {limit}"
    refusal = await _top_reason(mesh, sampled, GetRetryWaiters())
    return f"waiting: {refusal}" if refusal else None


async def budget_delay(mesh: Mesh, run_id: str) -> str | None:
    """Return why a budget delays a run's requests, if it does."""
    limit = await _top_reason(mesh, _sample(mesh), GetQuotaWaiters((run_id,), only_budgets=True))
    return limit and f"waiting for {limit}"


def _sample(mesh: Mesh) -> list[str]:
    """Return this node and a sample of the other living ones."""
    others = [one.node_id for one in mesh.members() if one.state == "alive" and one.node_id != mesh.me.node_id]
    return [mesh.me.node_id, *chance.sample(others, min(SAMPLED_NODES - 1, len(others)))]


async def _top_reason(mesh: Mesh, nodes: list[str], request: Request[dict[str, int]]) -> str | None:
    """Return the most common wait reason among these nodes."""
    found: Counter[str] = Counter()
    for reasons in (await request_all(mesh, nodes, request, timeout_s=POLL_S)).replies.values():
        found.update(reasons)
    return found.most_common(1)[0][0] if found else None
