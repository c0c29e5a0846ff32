"""Prints what an optimization would cost, and what its candidates cost for their scores."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import print_json, print_pairs, print_status, print_table
from meshnode.core.text.money import amount

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.node import Node
    from meshnode.optimization.estimate import OptimizationEstimate


def estimate(
    program: str, examples: Iterable[Mapping[str, Any]], settings: Mapping[str, Any], config: Config, *, as_json: bool
) -> None:
    """Print the estimate of a dry run."""
    import msgspec

    from meshnode.cli.connection.temporary_node import run_on_temporary_node
    from meshnode.evaluation.pinning import Pins
    from meshnode.optimization.estimate import estimate_optimization
    from meshnode.optimization.request import optimization_request

    request = optimization_request(program, settings)

    async def work(node: Node) -> OptimizationEstimate:
        return await estimate_optimization(node.mesh, program, examples, request, Pins(node.mesh, node.variables))

    found = run_on_temporary_node(config, work)
    if as_json:
        print_json(msgspec.to_builtins(found))
        return
    usd = "unknown" if found.usd is None else f"about {_span(map(amount, found.usd))} USD"
    print_pairs(
        {
            "trials": found.trials,
            "examples": f"{found.examples:,} to score, {found.train:,} for demos, {found.test:,} to test",
            "program runs": _span(f"{count:,}" for count in found.program_runs),
            "model calls": _span(f"{count:,}" for count in found.model_calls),
            "cost": usd + ("" if request.budget_usd is None else f"; the budget is {amount(request.budget_usd)} USD"),
        }
    )
    for note in found.notes:
        print_status(note)


def _span(bounds: Iterable[str]) -> str:
    return " to ".join(dict.fromkeys(bounds))


def print_trade_offs(result: Mapping[str, Any]) -> None:
    """Print score against cost, if the optimization compared them."""
    _print_points(
        [(one["model"], one) for one in result.get("trade_offs", ())], "model", result["best"], "score against cost"
    )
    _print_points(result.get("kinds", {}).items(), "kind", result["best"], "the best of each kind of demos")


def _print_points(points: Iterable[tuple[str, Mapping[str, Any]]], heading: str, best: int, title: str) -> None:
    from meshnode.cli.runs.rows import format_interval

    rows = [
        (
            one["trial"],
            label,
            one["demos"],
            f"{one['score']:.2f}",
            format_interval(one),
            one["examples"],
            "-" if one["usd_per_1000"] is None else amount(one["usd_per_1000"]),
            "chosen" if one["trial"] == best else "",
        )
        for label, one in points
    ]
    if rows:
        columns = ("#trial", heading, "#demos", "#score", "95 % interval", "#examples", "#USD per 1,000 calls", "")
        print_table(columns, rows, title=title)


def target_pairs(result: Mapping[str, Any]) -> dict[str, str]:
    """Describe whether the result meets its target, on the scoring set and on the held-out examples."""
    if (target := result.get("target")) is None:
        return {}
    if not result["meets_target"]:
        why = "not confirmed by the held-out examples" if result["score"] >= target else "not met by any candidate"
        is_cut = result.get("complete") is False
        ending = " before the budget ran out" if is_cut else "; the result is the one with the best score"
        return {"target": f"{target:g}: {why}{ending}"}
    verdict = f"{target:g}: met on the scoring set"
    if (held_out := result.get("held_out")) is not None:
        if held_out["score"] < target:
            verdict += ", but not on the held-out examples"
        elif held_out["interval"] is None or held_out["interval"][0] < target:
            verdict += " and on the held-out examples, though not by their whole interval"
        else:
            verdict += " and on the held-out examples"
    else:
        verdict += ", but there are no test examples to confirm it"
    return {"target": verdict}
