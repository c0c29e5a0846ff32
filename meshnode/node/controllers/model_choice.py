"""Chooses the cheapest and fastest model of a group among those that meet the quality floor.

Latency is priced in dollars and added to cost. Failed calls are retried, so a 50% failure rate doubles the price. With
a floor, a model is eligible only once its quality is measured.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from meshnode.core.text.money import dollars
from meshnode.node.controllers.proposals import Facts, Proposal, UseConfiguredValue, Value

GAIN = 0.15  # minimum improvement for a switch
MAX_FAILURE_RATE = 0.6  # a higher failure rate makes a model unusable
MEASURE_S = 5.0


def fact(name: str, model: str, what: str) -> str:
    """Return the name of a statistic for one model in a group.

    what: "took" (seconds), "usd", "failed" (a fraction) or "quality" (a fraction).
    """
    return f"models.{name}.{model}.{what}"


def spent(name: str) -> str:
    """Return the name of the statistic for a group's recent cost per call, including priced latency."""
    return f"models.{name}.spent"


class ModelChoiceController:
    """The controller of one model group. floor: the minimum quality, if any. second_usd: the price of a second."""

    def __init__(self, name: str, models: Sequence[str], *, floor: float | None, second_usd: float) -> None:
        self._name = name
        self._models = models
        self._floor = floor
        self._second_usd = second_usd

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        """Propose the best eligible model, if it is clearly better than the preferred one."""
        del now_s
        known = {model: facts.get(fact(self._name, model, "quality")) for model in self._models}
        eligible = [model for model in self._models if self._is_good(known[model])]
        if not eligible:
            scores = ", ".join(f"{model} {'?' if share is None else f'{share:.2f}'}" for model, share in known.items())
            return UseConfiguredValue(f"no model is known to reach the floor of {self._floor:g}: {scores}")
        prices = {model: price for model in eligible if (price := self._price(facts, model)) is not None}
        if not prices:
            return None  # no traffic
        best = min(prices, key=lambda model: prices[model])
        if prices[best] == math.inf:
            return None  # no change would help
        if best == value or (value in eligible and (value not in prices or prices[best] > (1 - GAIN) * prices[value])):
            return None
        assert isinstance(value, str)
        was = self._price(facts, value)
        return Proposal(
            after=best,
            reason=f"{self._summary(facts, best)}; {self._summary(facts, value)}",
            figure=spent(self._name),
            was=prices[best] if was in (None, math.inf) else was,
            expected=prices[best],
            measure_s=MEASURE_S,
        )

    def _is_good(self, quality: float | None) -> bool:
        return self._floor is None or (quality is not None and quality >= self._floor)

    def _price(self, facts: Facts, model: str) -> float | None:
        """Return the cost per success including latency: infinite if most calls fail, None if unknown."""
        took_s = facts.get(fact(self._name, model, "took"))
        if took_s is None:
            return None
        failed = facts.get(fact(self._name, model, "failed"), 0.0)
        if failed > MAX_FAILURE_RATE:
            return math.inf
        return (facts.get(fact(self._name, model, "usd"), 0.0) + took_s * self._second_usd) / (1 - failed)

    def _summary(self, facts: Facts, model: str) -> str:
        parts = []
        if (took_s := facts.get(fact(self._name, model, "took"))) is not None:
            parts.append(f"takes {took_s:.2g} s")
        if usd := facts.get(fact(self._name, model, "usd")):
            parts.append(f"costs {dollars(usd)}")
        if failed := facts.get(fact(self._name, model, "failed")):
            parts.append(f"fails {failed:.0%}")
        if self._floor is not None and (quality := facts.get(fact(self._name, model, "quality"))) is not None:
            parts.append(f"scores {quality:.0%}")
        return f"{model} {', '.join(parts) or 'is not known'}"
