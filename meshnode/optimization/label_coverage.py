"""The warnings about labels that get no demo. Each function returns "" if there is nothing to report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from consensus.selection.choice import MAX_CHOSEN
from meshnode.optimization import ladder
from meshnode.optimization.demo_labels import DemoLabels, Tag, some_of, values_of
from meshnode.optimization.options import DemoCount
from meshnode.programs.adapters import Predictor

MIN_PER_LABEL = 2  # examples, on average; rarer values are more likely free answers than labels
MIN_EVIDENCE = 3 * ladder.MARGIN  # examples besides their labels' own demos; about a third of them are scored


def uncovered_labels(labels: DemoLabels, k: DemoCount, predictors: Sequence[Predictor] = ()) -> str:
    """Before a search, report that the examples have more labels than k."""
    most = k if isinstance(k, int) else ladder.TOP
    field, _ = _label_counts(labels, predictors)
    count = sum(tag.field == field and labels.is_usual(tag) for tag in labels.counts)
    if count <= most or field in labels.lists:
        return ""
    problem = f"{field!r} has {count} different values, so at least {count - most} of them get no demo"
    if count > MAX_CHOSEN:
        return problem
    if most >= ladder.TOP:
        return f"{problem}; to cover them, give k as a number of at least {count}"
    return f'{problem}; -k auto (k="auto" in Python) chooses the number of demos, up to {ladder.TOP}'


def untested_labels(
    labels: DemoLabels, demos: Sequence[Mapping[str, Any]], predictors: Sequence[Predictor] = ()
) -> str:
    """After a search, report that the labels which these demos lack were too rare to affect a score."""
    field, counts = _label_counts(labels, predictors)
    parts = [part for demo in demos for part in (demo, *demo.values()) if isinstance(part, Mapping)]
    shown = {value for part in parts for value in values_of(part.get(field))}
    usual = [value for value, _ in counts.most_common() if labels.is_usual(Tag(field, value))]
    lacking = [value for value in usual if value not in shown]
    if not (shown and lacking) or sum(counts[value] - 1 for value in lacking) >= MIN_EVIDENCE:
        return ""
    return (
        f"the demos lack {len(lacking)} of the {len(usual)} values of {field!r} ({some_of(lacking)}); "
        "give more examples of them, so that the scores show whether they need a demo"
    )


def _label_counts(labels: DemoLabels, predictors: Sequence[Predictor]) -> tuple[str, Counter[str]]:
    """Return the field with the most labels, and the examples of each; none without labels. A float is no label."""
    floats = {name for one in predictors for name in one.floats}
    fields = Counter(tag.field for tag in labels.counts if tag.field not in floats)
    field = max(fields, key=fields.__getitem__, default="")
    counts = Counter({tag.value: count for tag, count in labels.counts.items() if tag.field == field})
    if len(counts) * MIN_PER_LABEL > counts.total():
        counts.clear()
    return field if counts else "", counts
