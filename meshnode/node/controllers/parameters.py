"""Tunable parameters, the only way that controllers change a node."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from meshnode.core.config.controllers import ControllerSettings, Kind
from meshnode.node.controllers.proposals import Value


class TunableParameter(msgspec.Struct, frozen=True, kw_only=True):
    """A node setting that can change at run time.

    name: unique per node, such as "workers". fixed: the configured value. write: applies a value, possibly later, or
    raises MeshError. least, most: default bounds. choices: the allowed values of a string parameter.
    """

    name: str
    kind: Kind
    fixed: Value
    read: Callable[[], Value]
    write: Callable[[Value], None]
    least: int = 1
    most: int = 1
    choices: tuple[str, ...] = ()

    def bounds(self, settings: ControllerSettings) -> tuple[int, int]:
        """Return the effective minimum and maximum."""
        least = self.least if settings.min is None else int(settings.min)
        most = self.most if settings.max is None else int(settings.max)
        return (least, max(least, most)) if settings.min is not None else (min(least, most), most)

    def clamp(self, value: Value, settings: ControllerSettings) -> Value | None:
        """Return the nearest allowed value, or None for an invalid choice."""
        if isinstance(value, str):
            return value if value in self.choices else None
        least, most = self.bounds(settings)
        return max(least, min(most, round(value)))
