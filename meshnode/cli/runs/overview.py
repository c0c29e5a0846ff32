"""Labels a stored run's settings and summary for `runs show`. Its --json has all of them, under their stored names."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from meshnode.cli.common.output import brief
from meshnode.cli.optimize.selection_report import selection_score_pairs
from meshnode.cli.runs.rows import format_spend, score_pairs
from meshnode.core.text.counts import counted
from meshnode.evaluation.conditions import labeled, mixed
from meshnode.evaluation.options import NO_METRIC
from meshnode.jobs.receipt import receipt_pairs
from meshnode.optimization.pipeline.report import held_out_pairs
from meshnode.storage.run_liveness import MESH_STATUS
from meshnode.storage.runs import Run

#: The settings that users choose or recognize, with their labels. The others exist so that a run can be resumed.
_SETTINGS = {
    "name": "name",
    "by": "started by",
    "detached": "detached",
    "folder": "folder",
    "rescored_from": "rescored from",
    "metric": "metric",
    "model": "model",
    "models": "models",
    "teacher": "teacher",
    "state": "state given",  # a digest; the label "state" shows the run's status
    "strategy": "strategy",
    "options": "strategy options",
    "variables": "variables",
    "target": "target score",
    "threshold": "demo threshold",
    "budget": "max trials",
    "max_demos": "max demos",
    "k": "demos wanted",
    "test_share": "test share",
    "tolerate": "liars to tolerate",
    "seed": "random seed",
    "examples": "scored on",
    "val": "scoring set",
    "train": "demos from",
    "test": "tested on",
}
_SUMMARY = {"best": "best trial", "data": "data digest", "seconds": "time"}
_EXIT_CODES = {126: "command not executable", 127: "command not found"}  # as in a shell
_EXAMPLES_DIGEST = re.compile(r"(\d+) \([0-9a-f]{16}\)")


def overview_pairs(run: Run, conditions: Mapping[str, Any]) -> dict[str, object]:
    """Return a run's settings, conditions and outcome, for `print_pairs`."""
    summary = run.summary or {}
    pairs: dict[str, object] = {
        label: _format(run.settings[name])
        for name, label in _SETTINGS.items()
        if run.settings.get(name) not in (None, "", {}, [])
    }
    if run.kind == "selection" and "demos from" in pairs and "val" not in run.settings:
        pairs["data"] = pairs.pop("demos from")
    if run.kind == "selection" and "tested on" in pairs:  # it stores the given set, with those that were left out
        pairs["test set"] = pairs.pop("tested on")
        del pairs["test share"]
    pairs |= {_SUMMARY.get(label, label): brief(text) for label, text in labeled(conditions).items()}
    if "mixed" not in summary and mixed(conditions):
        pairs["mixed"] = "; ".join(mixed(conditions))
    pairs |= _outcome_pairs(run)
    pairs |= receipt_pairs(summary.get("receipt", {}))
    if "spent" in summary:
        pairs["spent"] = format_spend(summary["spent"])
    return pairs


def _outcome_pairs(run: Run) -> dict[str, object]:
    summary = run.summary or {}
    has_score = summary.get("score") is not None and run.settings.get("metric") != NO_METRIC
    shown = score_pairs(summary) if has_score else {}
    hidden = {MESH_STATUS, "warning", "digest", "score", "score_examples", "score_from", *shown}
    if summary.get(MESH_STATUS) == "done" and summary.get("warnings"):
        hidden.add("reason")  # it repeats them
    for name, value in summary.items():
        if name not in hidden and not isinstance(value, dict | list | None):
            shown[name] = _format(value)
    if summary.get("score_examples"):
        shown["score"] = f"{summary['score']:.2f}, the best on {counted(summary['score_examples'], 'example')}"
    if summary.get("score_from") not in (None, "held-out"):
        shown["score"] = f"{summary['score']:g}, from {summary['score_from']}"
    if "base_score" in shown:
        shown["base_score"] = f"{summary['base_score']:.2f}"
    if summary.get("exit_code") in _EXIT_CODES:
        shown["exit_code"] = f"{summary['exit_code']} ({_EXIT_CODES[summary['exit_code']]})"
    if "seconds" in shown:
        shown["seconds"] = f"{summary['seconds']:.2f} s"
    if summary.get("latency_s"):
        shown["latency"] = "median {median:g} s, p95 {p95:g} s".format_map(summary["latency_s"])
    tested = held_out_pairs(summary["held_out"], summary["best"]) if "held_out" in summary else {}
    if run.kind == "selection" and has_score:
        search = None if tested else summary["score"]
        tested = selection_score_pairs(summary, summary.get("demos"), search)
        shown = {name: value for name, value in shown.items() if name not in ("score", "best", "has_base")}
    labels = {name: _SUMMARY.get(name, name.replace("_", " ")) for name in summary}
    if summary.get("kept_base"):
        labels["demos"] = "rejected demos"
    return tested | {labels.get(name, name): value for name, value in shown.items()}


def _format(value: object) -> str:
    match value:
        case bool():
            return "yes" if value else "no"
        case list():
            return ", ".join(map(_format, value))
        case dict():
            return "; ".join(f"{name}: {_format(one)}" for name, one in value.items())
    digest = _EXAMPLES_DIGEST.match(str(value))
    return counted(int(digest[1]), "example") if digest else str(value)
