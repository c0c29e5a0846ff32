"""Estimates each parameter's effect on the scores of an optimization.

Importance is the fraction of score variance explained by the parameter (eta squared; Cohen, 1973). Numbers with many
values are binned into quintiles. It shows correlation only and is weak with few trials. A parameter that differs in
every trial is omitted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from statistics import fmean, quantiles
from typing import Any

from meshnode.core.text.json_text import to_json
from meshnode.optimization.search_space import Trial
from meshnode.programs.nearest_demos import demo_count

PARTS = 5
MIN_TRIALS = 4


def importance_of(trials: Iterable[Trial]) -> list[dict[str, Any]]:
    """Return [{setting, share, best, mean}], most important first. `best` is the value with the highest mean."""
    scored = [trial for trial in trials if trial.is_scored and not trial.error]
    if len(scored) < MIN_TRIALS:
        return []
    columns: defaultdict[str, dict[int, Any]] = defaultdict(dict)
    for index, trial in enumerate(scored):
        for name, value in _settings(trial.candidate.state).items():
            columns[name][index] = value
    found = []
    for name, values in columns.items():
        groups: defaultdict[Hashable, list[float]] = defaultdict(list)
        for index, value in zip(values, _grouped(list(values.values())), strict=True):
            groups[value].append(scored[index].score)
        share = _eta_squared(list(groups.values()))
        if share is not None:
            best = max(groups, key=lambda value: fmean(groups[value]))
            found.append(
                {"setting": name, "share": round(share, 3), "best": best, "mean": round(fmean(groups[best]), 2)}
            )
    return sorted(found, key=lambda one: (-one["share"], one["setting"]))


def _settings(state: Mapping[str, Any]) -> dict[str, Any]:
    settings = dict(state.get("variables") or {})
    if "instructions" in state:
        settings["instructions"] = state["instructions"]
    settings["number of demos"] = demo_count(state)
    return settings


def _grouped(values: Sequence[Any]) -> list[Hashable]:
    numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
    if numbers and len(set(values)) > PARTS:
        cuts = quantiles(values, n=PARTS)
        edges = [min(values), *cuts, max(values)]
        bins = [sum(value > cut for cut in cuts) for value in values]
        return [f"{edges[index]:.3g} to {edges[index + 1]:.3g}" for index in bins]
    return [value if isinstance(value, str) else to_json(value).decode() for value in values]


def _eta_squared(groups: list[list[float]]) -> float | None:
    """Return eta squared, or None if there is too little data."""
    count = sum(map(len, groups))
    if len(groups) < 2 or count <= len(groups):
        return None
    everything = [score for group in groups for score in group]
    mean = fmean(everything)
    total = sum((score - mean) ** 2 for score in everything)
    if not total:
        return 0.0
    return sum(len(group) * (fmean(group) - mean) ** 2 for group in groups) / total
