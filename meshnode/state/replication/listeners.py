"""Those who hear of what is applied to a machine. While there is nobody, the machine keeps no account of changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from consensus.machines.composite import Change, Machine

Listener: TypeAlias = Callable[[list[Change]], None]


class Listeners:
    """Of one machine."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._all: dict[Listener, None] = {}
        machine.is_watched = False

    def add(self, listener: Listener) -> Callable[[], None]:
        """Tell it of all that is applied from now on, in order; returns the way to stop."""
        self._all[listener] = None
        self._machine.is_watched = True

        def stop() -> None:
            self._all.pop(listener, None)
            self._machine.is_watched = bool(self._all)

        return stop

    def tell(self, changes: list[Change]) -> None:
        """Tell all; [] if what was missed is not known one by one."""
        for listener in list(self._all):
            listener(changes)
