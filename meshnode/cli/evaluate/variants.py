"""The variants of one `meshnode eval` command, one for each model and state, and the table that compares them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import click

from meshnode.cli.common.file_options import read_state
from meshnode.cli.common.output import print_json, print_status, print_table
from meshnode.core.text.money import amount
from meshnode.errors import InvalidInput


def variants_of(models: Sequence[str], states: Sequence[Path], name: str | None) -> dict[str, dict[str, Any]]:
    """Return the POST /evaluate options for each combination of model and state, by label.

    Raises InvalidInput for an unreadable state.
    """
    from meshnode.evaluation.options import is_run_name

    loaded = {path: read_state(path, "--state", InvalidInput) for path in states}
    stems = [path.stem for path in loaded]
    by_model = [(model, {"model": model}) for model in dict.fromkeys(models)]
    by_state = [
        (path.stem if stems.count(path.stem) == 1 else str(path.with_suffix("")), {"state": state})
        for path, state in loaded.items()
    ]
    combinations = list(product(by_model or [("", {})], by_state or [("", {})]))
    variants: dict[str, dict[str, Any]] = {}
    for (model, with_model), (state, with_state) in combinations:
        label = " ".join(filter(None, (model, state)))
        label += f" {len(variants) + 1}" if label in variants else ""
        options = variants[label] = {**with_model, **with_state}
        if name is not None:
            options["name"] = name + re.sub(r"[^\w.]+", "-", f" {label}") if len(combinations) > 1 else name
            if not is_run_name(options["name"]):
                problem = f"{options['name']!r} cannot name a run; use 1 to 64 letters, digits, '.', '_' or '-'"
                raise click.BadParameter(problem + (", not 'last'" if name == "last" else ""), param_hint="--name")
    return variants


def print_variants(results: Sequence[tuple[str, Mapping[str, Any]]], *, as_json: bool) -> None:
    """Print the labeled results side by side."""
    from meshnode.cli.runs.rows import format_interval

    if as_json:
        print_json({"runs": [{"variant": label, **result} for label, result in results]})
        return
    further = list(dict.fromkeys(name for _, result in results for name in list(result.get("scores", ()))[1:]))
    is_raced = any("dropped" in result for _, result in results)
    columns = ("#score", "95 % interval", *(f"#{name}" for name in further), "#USD", "#median s", "#p95 s")
    race_columns = ["examples"] if is_raced else []
    print_table(
        ("variant", *race_columns, *columns, "#failed", "#truncated", "run"),
        (
            (
                label,
                *([_examples_cell(result)] if is_raced else []),
                f"{result['score']:.2f}",
                format_interval(result),
                *(f"{result['scores'][name]:.2f}" if name in result.get("scores", ()) else None for name in further),
                "-" if result.get("cost_usd") is None else amount(result["cost_usd"]),
                *(result.get("latency_s", {}).get(name) for name in ("median", "p95")),
                result["failed"],
                result.get("truncated", 0),
                result.get("run"),
            )
            for label, result in results
        ),
    )
    best = [result for _, result in results if "run" in result]
    if is_raced:
        best.sort(key=lambda result: (-result["examples"], -result["score"]))
    else:
        best.sort(key=lambda result: -result["score"])
    if len(best) > 1:
        print_status(f"to test the best against the next: meshnode runs diff {best[1]['run']} {best[0]['run']}")


def _examples_cell(result: Mapping[str, Any]) -> str:
    return f"{result['examples']}, dropped" if "dropped" in result else str(result["examples"])
