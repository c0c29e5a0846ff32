"""The inputs and outputs of controllers. Times are Unix times from the caller's clock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, TypeAlias

import msgspec

#: A parameter value: a number or a choice.
Value: TypeAlias = int | float | str
#: Statistics by name, such as "workers.waiting". Unavailable ones are omitted.
Facts: TypeAlias = Mapping[str, float]


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    """A proposed parameter change.

    reason: one sentence with the supporting numbers. figure: the statistic that judges the change, currently `was` and
    predicted to be `expected`. worst: the rollback threshold over `measure_s`; None disables rollback. is_trial: an
    experiment, never offered as advice.
    """

    after: Value
    reason: str
    figure: str
    was: float
    expected: float
    worst: float | None = None
    measure_s: float = 60.0
    is_trial: bool = False

    def is_broken_by(self, measured: float) -> bool:
        """Whether a measurement crosses the rollback threshold."""
        if self.worst is None:
            return False
        return measured > self.worst if self.worst >= self.expected else measured < self.worst


class UseConfiguredValue(msgspec.Struct, frozen=True):
    """A request to use the configured value, because the controller lacks data."""

    reason: str


class Controller(Protocol):
    """Tunes one parameter. Called every few seconds with its current value."""

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        """Process the statistics and return a proposal, a hold, or None for no change."""
        ...
