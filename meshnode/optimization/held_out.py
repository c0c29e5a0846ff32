"""Sets test examples aside, and measures the result of a search on them.

The best of many scores on one scoring set is too high on average. Examples that played no part in the choice give an
unbiased score. Copies of an example never end up on both sides.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

import msgspec

from meshnode.core.serialization import pack
from meshnode.core.text.counts import counted
from meshnode.evaluation.comparison import compare
from meshnode.evaluation.dataset import digest_of
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.intervals import MeanInterval
from meshnode.evaluation.racing import failure_score, shuffled
from meshnode.evaluation.results import Row
from meshnode.optimization.results import HeldOut
from meshnode.storage.runs import Scored

Example: TypeAlias = Mapping[str, Any]
Key: TypeAlias = Callable[[Example], Hashable]

MIN_TEST, MAX_TEST = 10, 1000  # examples to set aside; fewer show nothing, and more add little


def split_off(
    pool: Sequence[Example], count: int, used: Iterable[Example], seed: int
) -> tuple[list[Example], list[Example]]:
    """Split the pool into (the rest, up to `count` test examples that are not among `used`); version 2."""
    copies: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, example in enumerate(pool):
        copies[_identity(example)].append(index)
    for example in used:
        copies.pop(_identity(example), None)
    chosen: set[int] = set()
    for group in random.Random(f"test {seed}").sample(list(copies.values()), len(copies)):
        if len(chosen) + len(group) <= min(count, MAX_TEST):
            chosen.update(group)
    if len(chosen) < MIN_TEST:
        return list(pool), []
    rest = [one for index, one in enumerate(pool) if index not in chosen]
    return rest, _shuffled([pool[index] for index in sorted(chosen)])


def unseen(test: Iterable[Example], used: Iterable[Example], key: Key | None = None) -> list[Example]:
    """Return the test examples that are not among `used`, in the order to run them. key: identifies an example."""
    key = key or _identity
    known = set(map(key, used))
    return _shuffled([example for example in test if key(example) not in known])


def _shuffled(test: Sequence[Example]) -> list[Example]:
    """Reorder test examples, so that the first ones are a fair sample if the budget ends."""
    return [test[index] for index in shuffled(len(test), 0)]


def measure(
    test: Sequence[Example], base: Mapping[int, Row], best: Mapping[int, Row], key: Key | None = None
) -> HeldOut | None:
    """Compare the rows of two states, by index into `test`. Returns None without a pair.

    As in `runs diff`, a pair is left out if a server or the network failed in it. Examples with the same key
    count as one piece of evidence.
    """
    paired = {
        index: str((key or _identity)(test[index])).encode()
        for index in sorted(base.keys() & best.keys())
        if not any(is_infrastructure_failure(rows[index].error) for rows in (base, best))
    }
    if not paired:
        return None
    failed = failure_score(row.score for rows in (base, best) for row in rows.values() if row.error is None)
    before, after = (
        [
            Scored(index, digest, failed if (row := rows[index]).error else row.score, row.error is not None)
            for index, digest in paired.items()
        ]
        for rows in (base, best)
    )
    comparison, interval = compare(before, after), MeanInterval()
    for one in after:
        interval.add(one.digest, one.score)
    return HeldOut(
        examples=len(paired),
        score=comparison.after,
        interval=interval.bounds(),
        base_score=comparison.before,
        difference=comparison.difference,
        difference_interval=(comparison.low, comparison.high),
        established=comparison.beyond_chance and comparison.difference > 0,
        failed=sum(best[index].error is not None for index in paired),
        cached=sum(best[index].cached for index in paired),
    )


def scores_for_target(rows: Iterable[Row], target: float) -> list[float]:
    """Return the scores of a state's test rows. A failure of the program scores below the target, given in points."""
    counted = [row for row in rows if not is_infrastructure_failure(row.error)]
    failed = failure_score([target / 100, *(row.score for row in counted if row.error is None)])
    return [failed if row.error else row.score for row in counted]


def is_worse(found: HeldOut | None, *, meets_target: bool = False) -> bool:
    """Return whether a result tested worse than its base beyond chance, so that the base should be used instead.

    A state that meets its target may score less than the base: it was chosen for its cost.
    """
    return found is not None and found.difference_interval[1] < 0 and not meets_target


def why_worse(result: Mapping[str, Any]) -> str | None:
    """Describe how a result, given as its JSON or its run's summary, `is_worse`; None if it is not."""
    try:
        found = msgspec.convert(result.get("held_out"), HeldOut)
    except msgspec.ValidationError:
        return None
    if not is_worse(found, meets_target=bool(result.get("meets_target"))):
        return None
    examples = counted(found.examples, "held-out example")
    return f"on {examples} it scored {found.score:.2f}, and the base {found.base_score:.2f}"


def _identity(example: Example) -> bytes:
    return digest_of(pack({name: example[name] for name in sorted(example, key=str)}))
