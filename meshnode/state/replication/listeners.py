"""Change listeners of a state machine. The machine skips change tracking while there are none."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from consensus.machines.composite import Change, Machine

Listener: TypeAlias = Callable[[list[Change]], None]


class ChangeListeners:
    """The listeners of one state machine."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._all: dict[Listener, None] = {}
        machine.is_watched = False

    def add(self, listener: Listener) -> Callable[[], None]:
        """Subscribe a listener to all future changes, in order. Return an unsubscribe function."""
        self._all[listener] = None
        self._machine.is_watched = True

        def stop() -> None:
            self._all.pop(listener, None)
            self._machine.is_watched = bool(self._all)

        return stop

    def notify(self, changes: list[Change]) -> None:
        """Notify all listeners. An empty list means that a snapshot was restored."""
        for listener in list(self._all):
            listener(changes)
