"""How many calls at once an endpoint gets: what `concurrency` finds out, put before the engine as its proposals."""

from __future__ import annotations

from meshnode.node.controllers.concurrency_search import Concurrency, Step
from meshnode.node.controllers.proposals import Facts, Hold, Proposal, Value

MEASURE_S = 10.0
STANDS_S = 60.0  # so long a step that was not taken is proposed again before another is looked for


def fact(model: str, what: str) -> str:
    """The name of a figure of one endpoint: calls that are "waiting", "answers" a second."""
    return f"limits.{model}.{what}"


class Limits:
    """Of one endpoint. It is told of each call that was answered."""

    def __init__(self, model: str) -> None:
        self._waiting, self._answers = fact(model, "waiting"), fact(model, "answers")
        self._found = Concurrency()
        self._step: tuple[float, Step] | None = None

    def answered(self, at_once: float, took_s: float, size: float, now_s: float) -> None:
        """See `Concurrency.answered`."""
        self._found.answered(at_once, took_s, size, now_s)

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | Hold | None:
        """See `Controller`. Where the step leads to worse, the next one leads back: the engine need not judge it."""
        assert isinstance(value, int)
        if self._answers not in facts:
            return None  # nobody asks it
        if self._step is None or self._step[1].before != value or not 0 <= now_s - self._step[0] < STANDS_S:
            step = self._found.step(value, waiting=facts.get(self._waiting, 0.0) > 0, now_s=now_s)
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
