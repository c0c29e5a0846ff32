"""Compares two runs: which examples improved or regressed, and whether the difference is significant.

Examples are paired by content, so the datasets may differ in order and size. See `intervals` for the tests.
"""

from __future__ import annotations

import difflib
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from statistics import fmean
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_json
from meshnode.evaluation.intervals import Method, paired_difference
from meshnode.storage.runs import Scored


class Pair(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One example in both runs: its index and its score in each."""

    first: int
    second: int
    before: float
    after: float


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The second run compared with the first. Scores and differences are in percentage points.

    Attributes:
        low: the lower end of the difference's 95 % confidence interval.
        high: its upper end.
        beyond_chance: whether the difference is significant at that level.
        p_value: set if the test was exact.
        duplicates: pairs that repeat an earlier example. They count in the scores, but add no evidence.
        conditions: both values of each variable, model setting, app version or data digest that differs.
        mixed: for each run, the conditions that changed while it ran.
        changed: the pairs whose scores differ, worst first.
        apart: both values of "program" or "metric" if they differ. Scores of different metrics are not comparable.
        infrastructure_failed: pairs that were left out, because a server or the network failed in either run.
    """

    pairs: int
    only_first: int
    only_second: int
    better: int
    worse: int
    before: float
    after: float
    difference: float
    low: float
    high: float
    beyond_chance: bool
    method: Method
    changed: list[Pair]
    apart: dict[str, tuple[str, str]] = {}
    infrastructure_failed: int = 0
    p_value: float | None = None
    duplicates: int = 0
    conditions: dict[str, tuple[str, str]] = {}
    mixed: tuple[list[str], list[str]] = msgspec.field(default_factory=lambda: ([], []))


def compare(
    first: Iterable[Scored], second: Iterable[Scored], *, unscored: tuple[Container[int], Container[int]] = ((), ())
) -> Comparison:
    """Pair two runs' examples and measure the difference. unscored: each run's rows with an infrastructure failure."""
    matched, unpaired = _pair(first, second)
    pairs: list[Pair] = []
    sums: defaultdict[bytes, float] = defaultdict(float)
    copies: Counter[bytes] = Counter()
    for digest, pair in matched:
        if pair.first not in unscored[0] and pair.second not in unscored[1]:
            pairs.append(pair)
            sums[digest] += pair.after - pair.before
            copies[digest] += 1
    tested = paired_difference(list(sums.values()), list(copies.values()))
    changed = sorted((pair for pair in pairs if pair.after != pair.before), key=lambda one: one.after - one.before)
    before = 100 * fmean(pair.before for pair in pairs) if pairs else 0.0
    after = 100 * fmean(pair.after for pair in pairs) if pairs else 0.0
    return Comparison(
        pairs=len(pairs),
        only_first=unpaired[0],
        only_second=unpaired[1],
        better=sum(pair.after > pair.before for pair in changed),
        worse=sum(pair.after < pair.before for pair in changed),
        before=round(before, 2),
        after=round(after, 2),
        difference=round(after - before, 2),
        low=round(100 * tested.low, 2),
        high=round(100 * tested.high, 2),
        beyond_chance=tested.is_significant,
        method=tested.method,
        p_value=tested.p_value,
        duplicates=len(pairs) - len(copies),
        changed=changed,
        infrastructure_failed=len(matched) - len(pairs),
    )


def diff_of(first: Mapping[str, Any] | None, second: Mapping[str, Any] | None) -> list[str]:
    """Return a unified diff of two program states (instructions, demos, variables); empty if they are equal."""
    before, after = _lines(first), _lines(second)
    return [line.rstrip("\n") for line in difflib.unified_diff(before, after, "first", "second", n=2)]


def _pair(first: Iterable[Scored], second: Iterable[Scored]) -> tuple[list[tuple[bytes, Pair]], tuple[int, int]]:
    waiting: defaultdict[bytes, list[Scored]] = defaultdict(list)
    count = 0
    for one in first:
        waiting[one.digest].append(one)
        count += 1
    pairs: list[tuple[bytes, Pair]] = []
    more = 0
    for other in second:
        if same := waiting.get(other.digest):  # duplicates are paired in order
            one = same.pop(0)
            pairs.append((one.digest, Pair(one.index, other.index, one.score, other.score)))
        else:
            more += 1
    return pairs, (count - len(pairs), more)


def _lines(state: Mapping[str, Any] | None) -> list[str]:
    if not state:
        return []
    found: list[str] = []
    _walk(state, "", found)
    return found


def _walk(value: Any, path: str, found: list[str]) -> None:
    """Append one line per value, prefixed by its path. Multi-line strings are split for a line-by-line diff."""
    if isinstance(value, Mapping) and value:
        for name, inner in value.items():
            _walk(inner, f"{path}.{name}" if path else str(name), found)
    elif isinstance(value, list) and value:
        for index, inner in enumerate(value):
            _walk(inner, f"{path}[{index}]", found)
    elif isinstance(value, str) and "\n" in value:
        found.append(f"{path}:\n")
        found.extend(f"    {line}\n" for line in value.splitlines())
    else:
        found.append(f"{path}: {value if isinstance(value, str) else to_json(value).decode()}\n")
