"""Describes finished and running trials for progress reports."""

from __future__ import annotations

from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.results import percent
from meshnode.optimization.results import TrialProgress, merge_failures
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.programs.state_validation import MODEL


def finished(trial: Trial) -> TrialProgress:
    """Describe a trial that has ended."""
    return TrialProgress(
        number=trial.number,
        status="dropped" if trial.dropped else "done",
        score=trial.score,
        examples=trial.examples,
        note=trial.candidate.note,
        cost_usd=trial.cost_usd,
        spent_usd=trial.spent_usd,
        model=trial.candidate.state.get(MODEL),
        usd_per_1000=trial.usd_per_1000,
    )


def running(number: int, candidate: Candidate, evaluation: BatchedEvaluation) -> TrialProgress | None:
    """Describe an unfinished trial, unless it collects demos or has not started."""
    if candidate.collect or not (evaluation.rows or evaluation.running):
        return None
    batches = evaluation.running.values()
    count = len(evaluation.rows) + sum(batch.done for batch in batches)
    total = sum(row.score for row in evaluation.rows.values()) + sum(one.score * one.done for one in batches) / 100
    return TrialProgress(
        number=number,
        status="running",
        score=percent(total, count),
        examples=count,
        note=candidate.note,
        cost_usd=round(sum(evaluation.costs.values()), 9) if evaluation.costs else None,
        model=candidate.state.get(MODEL),
    )


def failures(evaluation: BatchedEvaluation) -> dict[str, int]:
    """Return an unfinished trial's failed rows by cause."""
    ended = ({f"{row.error.type}: {row.error.message}": 1} for row in evaluation.rows.values() if row.error)
    return merge_failures([*ended, *(batch.failures for batch in evaluation.running.values())])
