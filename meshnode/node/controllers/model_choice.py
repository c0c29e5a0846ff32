"""Which of several models answers: the one that is cheapest and quickest, of those that are good enough.

A second of waiting has a price, so that the two can be added. A call that fails is made again, so who fails half of his
calls costs twice as much. How good a model is must be known before it may be chosen, where there is a floor.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from meshnode.core.text.money import dollars
from meshnode.node.controllers.proposals import Facts, Hold, Proposal, Value

GAIN = 0.15  # what is better by less is not worth a change
MOSTLY = 0.6  # of its calls: one that fails so often answers nobody
MEASURE_S = 5.0


def fact(name: str, model: str, what: str) -> str:
    """The name of a figure of one of the models behind `name`.

    what: "took" (seconds of a call), "usd" (its price), "failed" (a share), "quality" (a share of examples).
    """
    return f"models.{name}.{model}.{what}"


def spent(name: str) -> str:
    """The name of what a call under `name` costs of late, its time included, in dollars."""
    return f"models.{name}.spent"


class Choice:
    """Of one name. models: what it may be, as configured. floor: the least quality; None: any will do.

    second_usd: what a second of waiting is worth.
    """

    def __init__(self, name: str, models: Sequence[str], *, floor: float | None, second_usd: float) -> None:
        self._name = name
        self._models = models
        self._floor = floor
        self._second_usd = second_usd

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | Hold | None:
        """See `Controller`."""
        del now_s
        known = {model: facts.get(fact(self._name, model, "quality")) for model in self._models}
        able = [model for model in self._models if self._is_good(known[model])]
        if not able:
            told = ", ".join(f"{model} {'?' if share is None else f'{share:.2f}'}" for model, share in known.items())
            return Hold(f"no model is known to reach the floor of {self._floor:g}: {told}")
        prices = {model: price for model in able if (price := self._price(facts, model)) is not None}
        if not prices:
            return None  # nobody asks
        best = min(prices, key=lambda model: prices[model])
        if prices[best] == math.inf:
            return None  # no change would help
        if best == value or (value in able and (value not in prices or prices[best] > (1 - GAIN) * prices[value])):
            return None
        assert isinstance(value, str)
        was = self._price(facts, value)
        return Proposal(
            after=best,
            reason=f"{self._told(facts, best)}; {self._told(facts, value)}",
            figure=spent(self._name),
            was=prices[best] if was in (None, math.inf) else was,
            expected=prices[best],
            measure_s=MEASURE_S,
        )

    def _is_good(self, quality: float | None) -> bool:
        return self._floor is None or (quality is not None and quality >= self._floor)

    def _price(self, facts: Facts, model: str) -> float | None:
        """What an answer costs, its time included; infinite where most calls fail, None: not known."""
        took_s = facts.get(fact(self._name, model, "took"))
        if took_s is None:
            return None
        failed = facts.get(fact(self._name, model, "failed"), 0.0)
        if failed > MOSTLY:
            return math.inf
        return (facts.get(fact(self._name, model, "usd"), 0.0) + took_s * self._second_usd) / (1 - failed)

    def _told(self, facts: Facts, model: str) -> str:
        parts = []
        if (took_s := facts.get(fact(self._name, model, "took"))) is not None:
            parts.append(f"takes {took_s:.2g} s")
        if usd := facts.get(fact(self._name, model, "usd")):
            parts.append(f"costs {dollars(usd)}")
        if failed := facts.get(fact(self._name, model, "failed")):
            parts.append(f"fails {failed:.0%}")
        if self._floor is not None and (quality := facts.get(fact(self._name, model, "quality"))) is not None:
            parts.append(f"answers {quality:.0%} well")
        return f"{model} {', '.join(parts) or 'is not known'}"
