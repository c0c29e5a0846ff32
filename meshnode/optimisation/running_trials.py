"""Adds the waits, failures and spending of unfinished trials to an optimisation's progress."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from meshnode.evaluation.results import Progress
from meshnode.optimisation.results import OptimisationProgress, merge_failures
from meshnode.optimisation.search_space import Trial

REPORT_EVERY_S = 0.5


class RunningTrials:
    """The latest progress of each running trial. report: called when that has changed, at a bounded rate."""

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._trials: dict[int, Progress] = {}
        self._reported_at = -math.inf

    def update(self, number: int, progress: Progress) -> None:
        """Record a trial's progress."""
        self._trials[number] = progress
        if time.monotonic() - self._reported_at >= REPORT_EVERY_S:
            self._reported_at = time.monotonic()
            self._report()

    def remove(self, number: int) -> None:
        """Forget a trial that has ended."""
        self._trials.pop(number, None)

    def add_to(self, progress: OptimisationProgress, done: Sequence[Trial]) -> OptimisationProgress:
        """Complete the progress of the finished trials."""
        running = list(self._trials.values())
        trials: list[Trial | Progress] = [*done, *running]
        totals = filter(None, (progress.spent, *(one.spent for one in running)))  # each is that of the whole run
        return replace(
            progress,
            evaluated=progress.evaluated + sum(one.done for one in running),
            spent=max(totals, key=lambda spent: spent.calls, default=None),
            waiting=next((one.waiting for one in running if one.waiting), None),
            failed=sum(one.failed for one in trials),
            failures=merge_failures(one.failures for one in trials),
        )
