"""Prints the report of a search, which is short; `runs show` has the rest."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from meshnode.cli.common.output import failure_pairs, print_json, print_pairs, print_status, print_table
from meshnode.cli.common.warning_output import mark_as_shown, print_warning, print_warnings
from meshnode.cli.optimize.costs import print_trade_offs, target_pairs
from meshnode.cli.optimize.result_file import write_state
from meshnode.cli.runs.resume_hint import resume_hint
from meshnode.core.text.counts import counted

ROWS = 20  # rows in the trial table


def report(result: dict[str, Any], out: Path | None, *, as_json: bool) -> None:
    """Write the best state to `out`, or the base if that tested better, and print the result."""
    from meshnode.optimization.demo_kinds import RETRIEVAL_NOTICE
    from meshnode.optimization.pipeline.test import why_worse
    from meshnode.programs.nearest_demos import is_retrieval

    if why := why_worse(result):
        worse = f"the result is worse than the base: {why}"
        print_warning(worse + (f"; {out} has the base" if out else ""))
        mark_as_shown(worse)
    print_loading = write_state(
        result.get("base_state", result["state"]) if why else result["state"], out, result.pop("saved_program", None)
    )
    if result.get("complete") is False:
        budget_usd = result.get("advised_budget_usd")
        hint = f"; {resume_hint(result.get('run'), budget_usd)}" if budget_usd else ""
        trials = counted(len(result["trials"]), "trial")
        best = f"trial {result['best']}" if result["best"] else "the unchanged program"
        print_status(f"the budget was used up after {trials}, and {best} is kept{hint}")
    print_warnings(result)
    if is_retrieval(result["state"].get("demos")):
        print_status(f"note: {RETRIEVAL_NOTICE}")
    if as_json:
        print_json(result)
    else:
        _print_result(result)
    print_loading()


def _print_result(result: dict[str, Any]) -> None:
    from meshnode.optimization.pipeline.report import held_out_pairs
    from meshnode.programs.nearest_demos import demo_count

    scores = held_out_pairs(result.get("held_out"), result["best"])
    if result.get("complete") is False and "held_out" not in result:
        scores["improvement"] = "not tested; the budget ran out"
    scores["score"] = f"{result['score']:.2f} (trial {result['best']}; base {result['base_score']:.2f})"
    dropped = sum("dropped" in one for one in result["trials"])
    chosen = {
        "demos": demo_count(result["state"]),
        "model": result["state"].get("mesh_model"),
        "prompt": result["state"].get("mesh_prompt"),
        **target_pairs(result),
        "trials": f"{len(result['trials'])} ({dropped} dropped early)" if dropped else len(result["trials"]),
        **failure_pairs(result),
    }
    print_report(result, scores, partial(print_trade_offs, result), chosen)


def print_report(
    result: Mapping[str, Any], scores: Mapping[str, str], print_sizes: Callable[[], None], chosen: dict[str, object]
) -> None:
    """Print the scores of an optimization or a selection, given as its JSON, its sizes, its choice and its cost."""
    from meshnode.cli.runs.rows import format_spend

    print_pairs(scores)
    print_sizes()
    if result.get("examples"):
        chosen["examples"] = f"{result['examples']:,} to score, {result['train']:,} for demos"
    if result.get("spent"):
        chosen["spent"] = format_spend(result["spent"])
    chosen["run"] = result.get("run")
    print_pairs({name: value for name, value in chosen.items() if value is not None})


def print_trials(trials: list[dict[str, Any]]) -> None:
    """Print the best trials as a table, best first, and the dropped ones last."""
    scored = [one for one in trials if "collected" not in one]
    has_models = any("model" in one for one in scored)
    scored.sort(key=lambda one: ("dropped" in one, -one.get("examples", 0), -one["score"], one["number"]))
    rows = (
        (
            one["number"],
            f"{one['score']:.2f}",
            f"{one['examples']}, dropped" if "dropped" in one else one.get("examples"),
            one["failed"] or "",
            one["demos"],
            *([one.get("model")] if has_models else []),
            " ".join(f"{name}={_short(str(value))}" for name, value in one.get("variables", {}).items()),
            _short(one.get("instructions", "")),
            one.get("error") or _origin(one),
        )
        for one in scored[:ROWS]
    )
    model_columns = ["model"] if has_models else []
    parts = ("#demos", *model_columns, "variables", "instructions")
    print_table(("#trial", "#score", "examples", "#failed", *parts, "from"), rows)


def _short(value: object, width: int = 30) -> str:
    """Put a value on one line. Instructions may be a mapping by predictor."""
    text = "; ".join(map(str, value.values())) if isinstance(value, dict) else str(value)
    line = " ".join(text.split())
    return line if len(line) <= width else line[: width - 1] + "…"


def _origin(trial: dict[str, Any]) -> str:
    parents = ", ".join(map(str, trial["parents"]))
    return f"{trial['note']} {parents}".strip() if parents else str(trial["note"])
