"""Prints an optimisation's result and trials."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from meshnode.cli.output import failure_pairs, print_json, print_pairs, print_status, print_table

ROWS = 20  # rows in the trial table


def report(result: dict[str, Any], out: Path | None, *, as_json: bool) -> None:
    """Write the best state to `out`, and print the result."""
    from meshnode.cli.run_rows import format_spend, print_program_warnings
    from meshnode.evaluation.conditions import measurement_warnings

    write_state(result["state"], out)
    if result.get("complete") is False:
        hint = f"continue with --resume {result.get('run')} and a higher --budget-usd"
        print_status(
            f"the budget was used up after {len(result['trials'])} trials, and the best of them is kept; {hint}"
        )
    for warning in measurement_warnings(result):
        print_status(f"warning: {warning}")
    print_program_warnings(result)
    if as_json:
        print_json(result)
        return
    print_trials(result["trials"])
    print_pairs(
        {
            "score": f"{result['score']:.2f} (trial {result['best']}; base {result['base_score']:.2f})",
            "trials": len(result["trials"]),
            "scored on": f"{result['examples']} examples",
            "demos from": f"{result['train']} examples",
            "program runs": result["evaluated"],
            **failure_pairs(result),
            "time": f"{result['seconds']:.2f} s",
            **({"spent": format_spend(result["spent"])} if "spent" in result else {}),
            "run": result["run"],
            **({"state": out} if out is not None else {}),
        }
    )


def write_state(state: dict[str, Any], out: Path | None) -> None:
    """Write a program's state to a file, if one is given."""
    from meshnode.cli.output_files import write_result

    if out is not None:
        write_result(out, json.dumps(state, ensure_ascii=False, indent=2) + "\n")


def print_trials(trials: list[dict[str, Any]]) -> None:
    """Print the best trials as a table, best first."""
    scored = sorted((one for one in trials if "collected" not in one), key=lambda one: (-one["score"], one["number"]))
    rows = (
        (
            one["number"],
            f"{one['score']:.2f}",
            one["failed"] or "",
            one["demos"],
            " ".join(f"{name}={_short(str(value))}" for name, value in one.get("variables", {}).items()),
            _short(one.get("instructions", "")),
            one.get("error") or _origin(one),
        )
        for one in scored[:ROWS]
    )
    print_table(("#trial", "#score", "#failed", "#demos", "variables", "instructions", "from"), rows)


def _short(text: str, width: int = 30) -> str:
    line = " ".join(text.split())
    return line if len(line) <= width else line[: width - 1] + "…"


def _origin(trial: dict[str, Any]) -> str:
    parents = ", ".join(map(str, trial["parents"]))
    return f"{trial['note']} {parents}".strip() if parents else str(trial["note"])
