"""What controllers see and say. All times are seconds since 1970, as the caller's clock has them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, TypeAlias

import msgspec

#: What a knob can be set to: a number, or a name among some.
Value: TypeAlias = int | float | str
#: Figures by name, as "workers.waiting"; one that can't be had now is left out.
Facts: TypeAlias = Mapping[str, float]


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    """A change that a controller would make to its knob.

    reason: one sentence that holds the figures it follows from.
    figure: the name of the fact by which the change is judged: `was` now, `expected` afterwards.
    worst: where that fact, measured over `measure_s`, lies beyond this on the far side of `expected`, the change is
    taken back; None: the figure may get worse for other reasons, and the change stays.
    is_trial: the controller wants to find out what it brings, so it is nothing to advise.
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
        """Whether the effect is so bad that the change is to be taken back."""
        if self.worst is None:
            return False
        return measured > self.worst if self.worst >= self.expected else measured < self.worst


class Hold(msgspec.Struct, frozen=True):
    """The controller can't tell what is best: the configured setting is to hold. reason: why, in one sentence."""

    reason: str


class Controller(Protocol):
    """Turns one knob. It is asked every few seconds, and is told the knob's value as it is."""

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | Hold | None:
        """Learn from the figures; None: all is well as it is."""
        ...
