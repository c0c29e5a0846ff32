"""The fifth step of every search: measures its result against the base, on the test examples.

The best of many scores on one scoring set is too high on average. Examples that played no part in the choice give an
unbiased score. Copies of an example never end up on both sides.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

import msgspec

from meshnode.core.serialization import pack
from meshnode.core.text.counts import counted
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.comparison import compare
from meshnode.evaluation.dataset import digest_of
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.intervals import MeanInterval
from meshnode.evaluation.outage_handler import GoodExamples
from meshnode.evaluation.racing import failure_score, shuffled
from meshnode.evaluation.results import Row
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.results import HeldOut
from meshnode.storage.runs import Scored

Key: TypeAlias = Callable[[Example], Hashable]

MIN_TEST, MAX_TEST = 10, 1000  # examples to set aside; fewer show nothing, and more add little
MAX_DEMO_TEST = 256  # a search for demos alone makes few runs, which a larger test would dwarf


def held_out_count(examples: int, share: float) -> int:
    """Return the most examples on which a search for demos alone is tested, without a test set of the user."""
    count = min(MAX_DEMO_TEST, int(share * examples))
    return count if count >= MIN_TEST else 0


def unseen(test: Iterable[Example], used: Iterable[Example], key: Key | None = None) -> list[Example]:
    """Return the test examples that are not among `used`, in the order to run them. key: identifies an example."""
    key = key or identity_of
    known = set(map(key, used))
    left = [example for example in test if key(example) not in known]
    return [left[index] for index in shuffled(len(left), 0)]  # the first ones are a fair sample if the budget ends


async def run_test(
    base: BatchedEvaluation,
    best: BatchedEvaluation,
    indexes: Sequence[int],
    *,
    parallel: int | None = None,
    awaited: GoodExamples | None = None,
) -> None:
    """Run both on these examples. They may be one. Raises as `evaluate` does, but keeps the rows that are paid for.

    awaited: their shared successes. The base starts after one, which shows that its own failures are no outage.
    """
    may_start = asyncio.Event()
    best.on_change.append(lambda: may_start.set() if awaited else None)

    async def run_best() -> None:
        try:
            await best.run(indexes, lane=1)
        finally:
            may_start.set()

    async def run_base() -> None:
        if awaited is not None:
            await may_start.wait()
        if awaited is None or awaited or best.rows.keys() >= set(indexes):
            await base.run(indexes, lane=0)

    # The base is usually cheaper, so starting with it leaves more pairs if the budget ends.
    await run_all([run_best] if base is best else [run_base, run_best], parallel)


def measure(
    test: Sequence[Example], base: Mapping[int, Row], best: Mapping[int, Row], key: Key | None = None
) -> HeldOut | None:
    """Compare the rows of two states, by index into `test`. Returns None without a pair.

    As in `runs diff`, a pair is left out if a server or the network failed in it. Examples with the same key
    count as one piece of evidence.
    """
    paired = {
        index: str((key or identity_of)(test[index])).encode()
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


def identity_of(example: Example) -> bytes:
    """Return the digest of a whole example."""
    return digest_of(pack({name: example[name] for name in sorted(example, key=str)}))
