"""Cost reporting for evaluations."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from consensus.machines.composite import Machine
from meshnode.cli.runs.rows import format_spend
from meshnode.evaluation.results import EvaluationResult
from meshnode.evaluation.spending import spent_on
from meshnode.models.limits.spend_records import SpendTotal
from meshnode.models.routing.advertisements import GetOffers, NodeOffers, Offer


async def report_for(*sums: SpendTotal, members: Any = ()) -> dict[str, Any]:
    """The machine-readable cost report."""

    async def request(_: str, question: Any, *, timeout_s: float) -> Any:
        del timeout_s
        by_source = {str(number): [one] for number, one in enumerate(sums)}
        return [NodeOffers("a", [Offer("tiny", 1)])] if isinstance(question, GetOffers) else by_source

    mesh: Any = SimpleNamespace(
        me=SimpleNamespace(node_id="a"),
        request=request,
        members=lambda: members,
        state=SimpleNamespace(machine=Machine()),
    )
    spent = await spent_on(mesh, "r1")
    result = EvaluationResult(
        score=0, examples=0, failed=0, results=[], nodes={}, retries=0, seconds=0, mode="local", spent=spent
    )
    found: dict[str, Any] = result.to_json()["spent"]
    return found


async def test_unknown_price_is_not_reported_as_zero() -> None:
    spent = await report_for(SpendTotal("r1", calls=12, prompt=80, completion=20, money=0, unpriced=12))
    assert spent == {"usd": 0, "calls": 12, "prompt_tokens": 80, "completion_tokens": 20, "unpriced_calls": 12}
    assert format_spend(spent) == "the price is not known, 12 calls, 100 tokens"


async def test_spend_is_a_lower_bound_while_a_node_is_unreachable() -> None:
    dead = SimpleNamespace(node_id="b", name="host-b", role="node", state="dead")
    spent = await report_for(SpendTotal("r1", 2, 80, 20, 500_000_000, 0), members=[dead])
    assert (spent["lacks"], format_spend(spent)) == (["host-b"], "at least 0.50 USD, 2 calls, 100 tokens")


async def test_known_costs_are_reported() -> None:
    spent = await report_for(SpendTotal("r1", 2, 80, 20, 500_000_000, 0), SpendTotal("r1", 3, 0, 0, 0, 3))
    assert format_spend(spent) == "0.50 USD and 3 calls without a known price, 5 calls, 100 tokens"
    free = {"usd": 0.0, "calls": 1, "prompt_tokens": 1, "completion_tokens": 1}  # as earlier releases stored it
    assert format_spend(free) == "0.00 USD, 1 call, 2 tokens"
