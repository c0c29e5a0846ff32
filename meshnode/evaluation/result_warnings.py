"""Completes an evaluation's warnings with those that follow from its result."""

from __future__ import annotations

from msgspec.structs import replace

from meshnode.core.run_warnings import current_warnings, warn_of_outcome
from meshnode.evaluation.conditions import measurement_warnings
from meshnode.evaluation.results import EvaluationResult

UNUSED_BUDGET = (
    "--budget had no effect: no mesh model or dspy.LM sent a request; "
    "cached answers are free, and other clients are not counted"
)


def with_warnings(result: EvaluationResult, *, has_budget: bool = False) -> EvaluationResult:
    """Warn of the reasons to distrust the current run's result, and return it with all of the run's warnings."""
    warn_of_outcome(*measurement_warnings(result.summary()))
    if has_budget and result.spent is None and result.examples > result.failed:  # it may have blocked all rows
        warn_of_outcome(UNUSED_BUDGET)
    return replace(result, warnings=list(current_warnings()))
