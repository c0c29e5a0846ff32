"""A node that catches up by snapshot, and a short form of the changes that a watcher sees."""

from __future__ import annotations

from typing import Any

from meshnode.state import watch as watching
from meshnode.state.variables import Variables
from tests.meshnode.instant_state import InstantState


class Sleeper:
    """A lagging node that receives others' writes only as a snapshot when it wakes."""

    def __init__(self) -> None:
        self.state, self._others = InstantState(), InstantState()
        self.variables, self.others = Variables(self.state, {}, "sleeper"), Variables(self._others, {}, "others")

    def wake(self) -> None:
        self.state.machine.restore(self._others.machine.snapshot())
        self.state._sequence = self._others._sequence
        for listener in list(self.state._listeners):
            listener([])


def summarize(changes: list[watching.VariableChange]) -> list[tuple[str, Any, tuple[int, int] | None]]:
    return [(change.what, change.value, change.missed) for change in changes]
