"""Prints an optimization's result and trials."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from meshnode.cli.common.output import failure_pairs, print_json, print_pairs, print_status, print_table
from meshnode.cli.common.warning_output import mark_as_shown, print_warning, print_warnings
from meshnode.cli.optimize.costs import print_trade_offs, target_pairs
from meshnode.cli.optimize.result_file import write_state
from meshnode.cli.runs.resume_hint import resume_hint
from meshnode.core.text.counts import counted
from meshnode.core.text.interval_text import describe_difference_interval, format_bounds

ROWS = 20  # rows in the trial table
NO_GAIN = "none; no candidate beat the base"


def report(result: dict[str, Any], out: Path | None, *, as_json: bool) -> None:
    """Write the best state to `out`, or the base if that tested better, and print the result."""
    from meshnode.cli.runs.rows import format_spend
    from meshnode.optimization.demo_kinds import RETRIEVAL_NOTICE
    from meshnode.optimization.held_out import why_worse
    from meshnode.programs.nearest_demos import is_retrieval

    if why := why_worse(result):
        worse = f"the result is worse than the base: {why}"
        print_warning(worse + (f"; {out} has the base" if out else ""))
        mark_as_shown(worse)
    write_state(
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
        return
    print_trials(result["trials"])
    print_trade_offs(result)
    is_untested = result.get("complete") is False and "held_out" not in result
    dropped = sum("dropped" in one for one in result["trials"])
    print_pairs(
        {
            **held_out_pairs(result.get("held_out"), result["best"]),
            **({"improvement": "not tested; the budget ran out"} if is_untested else {}),
            "score": f"{result['score']:.2f} (trial {result['best']}; base {result['base_score']:.2f})",
            **({"model": result["state"]["mesh_model"]} if "mesh_model" in result["state"] else {}),
            **target_pairs(result),
            "trials": f"{len(result['trials'])} ({dropped} dropped early)" if dropped else len(result["trials"]),
            "scored on": counted(result["examples"], "example"),
            "demos from": counted(result["train"], "example"),
            "program runs": result["evaluated"],
            **({"cached": counted(result["cached"], "row")} if "cached" in result else {}),
            **failure_pairs(result),
            "time": f"{result['seconds']:.2f} s",
            **({"spent": format_spend(result["spent"])} if "spent" in result else {}),
            "run": result["run"],
            **({"state": out} if out is not None else {}),
        }
    )


def held_out_pairs(held_out: dict[str, Any] | None, best: int, base: str = "the base's {:.2f}") -> dict[str, object]:
    """Return the held-out score and the improvement over the base, for `print_pairs`."""
    from meshnode.optimization.held_out import why_worse

    if held_out is None:
        return {"improvement": "not established without a held-out score; give --test FILE" if best else NO_GAIN}
    bounds = format_bounds(held_out["interval"])
    details = [f"95 % interval {bounds}"] if bounds else []
    details.append(counted(held_out["examples"], "test example"))
    details += [f"{held_out[name]} {name}" for name in ("failed", "cached") if held_out.get(name)]
    interval = describe_difference_interval(*held_out["difference_interval"])
    is_worse = why_worse({"held_out": held_out}) is not None
    if held_out["established"]:
        verdict = "established"
    elif is_worse:
        verdict = "worse than the base"
    else:
        verdict = "not established"
    difference = f"{held_out['difference']:+.2f} over {base.format(held_out['base_score'])}"
    return {
        "held-out score": f"{held_out['score']:.2f} ({'; '.join(details)})",
        "improvement": f"{difference} ({interval}); {verdict}" if best else NO_GAIN,
    }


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
