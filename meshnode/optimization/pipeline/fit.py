"""The third step of every search: sizes it to its dollar budget, so that more examples never leave it without a result.

A few uncached runs show what the program costs with demos. The size is then stored with the run, because the trials of
a resumed run must see the same examples whatever its new budget is. A job stores it too, for its replays.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import NamedTuple, cast

import msgspec

from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import MIN_BATCH
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.pipeline.test import MIN_TEST
from meshnode.programs.tasks.run_context import current_run

AFFORDABLE = "affordable_runs"  # the stored metric
TEACHER_RUNS = "affordable_teacher_runs"  # likewise
UNLIMITED = 1e12
PRICED_EXAMPLES = 4
MIN_SAMPLED = 32  # examples; with fewer, a sample would save less than the pricing costs
RACE_PASSES, FULL_PASSES = 4, 16  # the candidates that a budget should score in full, with a race and without
LADDER_PASSES = 2  # the longest list, and all shorter ones together
JOB_SHARE = 0.85  # of what is left of a job's budget; an optimization that used it up would be stopped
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


class JobBudget:
    """The budget of the job around a search, as its first attempt found it. identity: describes the search."""

    def __init__(self, *identity: object) -> None:
        self._sizes, self._identity = current_run().job_sizes, list(identity)

    def add(self, *identity: object) -> None:
        """Identify the search by these values too."""
        self._identity += identity

    def add_priced(self, priced: BatchedEvaluation) -> None:
        """Identify the search by these runs too, so that a reusing job with another model or prompt is sized again."""
        uses = (use for row in priced.rows.values() for use in row.uses or ())
        self._identity.append(sorted((use.model, use.prompt_tokens, use.completion_tokens) for use in uses))

    async def left_usd(self) -> float | None:
        """Return the dollars that are left now; None if no job's budget applies."""
        return cast("float | None", await self._first("budget", None))

    async def size[T](self, chosen: T, name: str = "size") -> T:
        """Return the size that an earlier attempt chose, or else store this one."""
        return chosen if (stored := await self._first(name, chosen)) is None else cast("T", stored)

    async def _first(self, name: str, value: object) -> object:
        if self._sizes is None:
            return None
        return await self._sizes(hashlib.sha256(msgspec.msgpack.encode([name, *self._identity])).digest(), value)


def runs_within(budget_usd: float | None, price_usd: float, *, reserved_usd: float = 0.0) -> float:
    """Return how often a budget covers a price, besides a reserved amount."""
    if budget_usd is None or not price_usd:
        return UNLIMITED
    return min(UNLIMITED, max(0.0, budget_usd - reserved_usd) / price_usd)


async def stored_figure(run: OpenRun | None, name: str) -> float | None:
    """Return a figure that the first execution of a resumed run found, such as `AFFORDABLE`, if it looked."""
    if run is None or run.resumed_from is None:
        return None
    stored = await asyncio.to_thread(run.resumed_from.load_history, run.run_id, name)
    return next((one.value for one in stored), None)


async def store_figure(run: OpenRun | None, name: str, value: float) -> None:
    """Store the value for `stored_figure`."""
    if run is not None:
        await asyncio.to_thread(run.store.append_metric, run.run_id, name, value)
