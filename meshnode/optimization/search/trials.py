"""The finished and the running trials of a search."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.optimization.search_space import Candidate, Trial, best_of

BASE = 0  # the number of the trial that scores the unchanged program


class RunningTrial(NamedTuple):
    """A candidate whose evaluation is open."""

    candidate: Candidate
    evaluation: BatchedEvaluation


class Trials:
    """The trials of one search, by number.

    known: those in the checkpoint of a resumed run. They are not in `done` until the strategy proposes them again.
    best_evaluation: the rows of the best trial, with which it enters the next race.
    """

    def __init__(self, known: Mapping[int, Trial]) -> None:
        self.known = known
        self.done: dict[int, Trial] = {}
        self.running: dict[int, RunningTrial] = {}
        self.best_evaluation: BatchedEvaluation | None = None

    def finished(self) -> list[Trial]:
        """Return the finished trials in the order of their numbers."""
        return [self.done[number] for number in sorted(self.done)]

    def best(self) -> Trial:
        """Return the best finished trial."""
        return best_of(self.finished())

    def have_all_failed(self) -> bool:
        """Return whether no example of any finished trial has succeeded."""
        return all(trial.has_failed for trial in self.done.values())

    def start(self, number: int, candidate: Candidate, evaluation: BatchedEvaluation) -> None:
        """Record that a trial is running."""
        self.running[number] = RunningTrial(candidate, evaluation)

    def stop(self, number: int) -> None:
        """Record that a trial is no longer running, whether or not it has finished."""
        self.running.pop(number, None)

    def add(self, trial: Trial) -> None:
        """Record a finished trial, or a new result for one."""
        self.stop(trial.number)
        self.done[trial.number] = trial

    def remember_best_of(self, entrants: Mapping[int, BatchedEvaluation]) -> None:
        """After a race, retain the evaluation of the best trial, if it took part."""
        best = self.best()
        self.best_evaluation = entrants.get(best.number) if best.scores else None
