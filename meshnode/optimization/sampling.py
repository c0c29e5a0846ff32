"""Sizes the scoring of a search to its dollar budget, so that more examples never leave it without a result.

A few uncached runs show what the program costs with demos. The size is then stored with the run, because the trials of
a resumed run must see the same examples whatever its new budget is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import MIN_BATCH
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.held_out import MIN_TEST

AFFORDABLE = "affordable_runs"  # the stored metric
UNLIMITED = 1e12
PRICED_EXAMPLES = 4
MIN_SAMPLED = 32  # examples; with fewer, a sample would save less than the pricing costs
RACE_PASSES, FULL_PASSES = 4, 16  # the candidates that a budget should score in full, with a race and without
FEW_EXAMPLES, FEW_SHARE = 64, 0.6  # so many examples may take this share of a budget: fewer cannot rank candidates


class Sample(NamedTuple):
    """The most examples that an optimization scores on, tests on, and lets its teacher solve."""

    scored: int
    test: int
    taught: int


def sample_for(affordable: float, passes: int, scored: int, test: int) -> Sample:
    """Divide a budget that could run the base and a candidate on `affordable` examples.

    passes: how many candidates should be scored in full. scored, test: the examples that exist.
    """
    both = int(max(min(FEW_EXAMPLES, FEW_SHARE * affordable), affordable / passes))
    test = min(test, max(MIN_TEST, both // 3, both - scored))
    return Sample(min(scored, max(MIN_BATCH, both - test)), test, max(MIN_BATCH, both // 3))


def bootstrap_factor(priced: BatchedEvaluation, demos: int, *, shows_labeled: bool) -> float:
    """Return how much more a run may cost with bootstrapped demos than these did with labeled ones.

    Each such demo adds a run's outputs to the prompt, or a whole run if labeled demos were not shown at all.
    """
    uses = [use for row in priced.rows.values() for use in row.uses or ()]
    written, read = sum(use.completion_tokens for use in uses), sum(use.prompt_tokens for use in uses)
    return 1 + demos * (written / max(1, written + read) if shows_labeled else 1)


async def affordable_runs(
    run: OpenRun | None, budget_usd: float | None, price: Callable[[], Awaitable[float]]
) -> float:
    """Return how often a budget covers the price in dollars, as the run's first execution found it."""
    resumed = None if run is None else run.resumed_from
    if run is not None and resumed is not None:
        for stored in await asyncio.to_thread(resumed.load_history, run.run_id, AFFORDABLE):
            return stored.value
    found = min(UNLIMITED, budget_usd / usd) if budget_usd is not None and (usd := await price()) else UNLIMITED
    if run is not None:
        await asyncio.to_thread(run.store.append_metric, run.run_id, AFFORDABLE, found)
    return found
