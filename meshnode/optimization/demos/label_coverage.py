"""The warnings about labels that get no demo. Each function returns "" if there is nothing to report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from meshnode.optimization import ladder
from meshnode.optimization.demo_groups import label_field
from meshnode.optimization.demos.round_spec import DemoCount

MIN_PER_LABEL = 2  # examples, on average; rarer values are more likely free answers than labels
MIN_EVIDENCE = 3 * ladder.MARGIN  # examples besides their labels' own demos; about a third of them are scored


def uncovered_labels(examples: Sequence[Mapping[str, Any]], k: DemoCount) -> str:
    """Before a search, report that the examples have more labels than k."""
    most = k if isinstance(k, int) else ladder.TOP
    field, counts = _label_counts(examples)
    if len(counts) <= most:
        return ""
    problem = f"{field!r} has {len(counts)} different values, so at least {len(counts) - most} of them get no demo"
    if most >= ladder.TOP:
        return f"{problem}; raise k to cover them"
    return f'{problem}; -k auto (k="auto" in Python) chooses the number of demos, up to {ladder.TOP}'


def untested_labels(examples: Sequence[Mapping[str, Any]], train: Sequence[Mapping[str, Any]], demos: int) -> str:
    """After a search that chose so many demos, report that the labels beyond them were too rare to affect a score.

    train: the examples that are not held out.
    """
    field, counts = _label_counts(examples)
    if not (demos and counts):
        return ""
    covered = min(demos, len({str(example[field]) for example in train}))
    rarest = counts[covered:]
    if not rarest or sum(rarest) - len(rarest) >= MIN_EVIDENCE:
        return ""
    return (
        f"the demos lack {len(rarest)} of the {len(counts)} values of {field!r}; "
        "give more examples of the rare ones, so that the scores show whether they need a demo"
    )


def _label_counts(examples: Sequence[Mapping[str, Any]]) -> tuple[str, list[int]]:
    """Return the labels' field and the number of examples of each, the largest first; none without labels."""
    field = label_field(examples)
    if field is None:
        return "", []
    counts = sorted(Counter(str(example[field]) for example in examples).values(), reverse=True)
    return field, counts if len(counts) * MIN_PER_LABEL <= len(examples) else []
