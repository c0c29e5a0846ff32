"""Turns the steps of `concurrency_search` into proposals for an endpoint's concurrency limit."""

from __future__ import annotations

from meshnode.node.controllers.concurrency_search import ConcurrencySearch, Step
from meshnode.node.controllers.proposals import Facts, Proposal, UseConfiguredValue, Value

MEASURE_S = 10.0
STEP_TTL_S = 60.0  # how long an unapplied step keeps being proposed


def fact(model: str, what: str) -> str:
    """Return the name of an endpoint statistic: "waiting" calls, or "answers" per second."""
    return f"limits.{model}.{what}"


class ConcurrencyController:
    """The concurrency controller of one endpoint."""

    def __init__(self, model: str) -> None:
        self._waiting, self._answers = fact(model, "waiting"), fact(model, "answers")
        self._search = ConcurrencySearch()
        self._step: tuple[float, Step] | None = None

    def answered(self, concurrent: float, took_s: float, size: float, now_s: float) -> None:
        """Record a completed call."""
        self._search.answered(concurrent, took_s, size, now_s)

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        """Propose the search's next step. No rollback is needed: the search reverses bad steps itself."""
        assert isinstance(value, int)
        if self._answers not in facts:
            return None  # no traffic
        if self._step is None or self._step[1].before != value or not 0 <= now_s - self._step[0] < STEP_TTL_S:
            step = self._search.step(value, waiting=facts.get(self._waiting, 0.0) > 0, now_s=now_s)
            self._step = None if step is None else (now_s, step)
        if self._step is None:
            return None
        now = facts[self._answers]
        after = self._step[1].after
        return Proposal(
            after=after,
            reason=self._step[1].why,
            is_trial=self._step[1].is_trial,
            figure=self._answers,
            was=now,
            expected=max(now, now * after / value),
            measure_s=MEASURE_S,
        )
