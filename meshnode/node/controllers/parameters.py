"""What can be turned. Nothing else of the controllers touches the node."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from meshnode.core.config.controllers import Kind, Settings
from meshnode.node.controllers.proposals import Value


class Knob(msgspec.Struct, frozen=True, kw_only=True):
    """One setting of this node that may change while it runs.

    name: as people see it, "workers", "limits small"; unique on the node. fixed: what was configured. read: its value
    now. write: turn it; it takes effect soon, and raises MeshError where it can't.
    least, most: its bounds where nobody has set others. choices: what it may be, for a knob of names.
    """

    name: str
    kind: Kind
    fixed: Value
    read: Callable[[], Value]
    write: Callable[[Value], None]
    least: int = 1
    most: int = 1
    choices: tuple[str, ...] = ()

    def bounds(self, settings: Settings) -> tuple[int, int]:
        """The lowest and the highest number that it may be set to by itself."""
        least = self.least if settings.min is None else int(settings.min)
        most = self.most if settings.max is None else int(settings.max)
        return (least, max(least, most)) if settings.min is not None else (min(least, most), most)

    def within(self, value: Value, settings: Settings) -> Value | None:
        """The nearest value that is allowed; None: there is none."""
        if isinstance(value, str):
            return value if value in self.choices else None
        least, most = self.bounds(settings)
        return max(least, min(most, round(value)))
