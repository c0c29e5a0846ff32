"""Reports the removal of variables by name, so that the cost of a write does not grow with the number of sessions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from consensus.machines.variables import Change
from meshnode.mesh import State


class RemovalListeners:
    """Callbacks by variable name. They share one listener on the state, which exists only while there are any."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_name: dict[str, list[Callable[[], None]]] = {}
        self._stop_listening: Callable[[], None] = lambda: None

    def add(self, name: str, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the local copy may have lost the variable. It may exist again by then."""
        if not self._by_name:
            self._stop_listening = self._state.listen(self._on_changes)
        self._by_name.setdefault(name, []).append(callback)

    def remove(self, name: str, callback: Callable[[], None]) -> None:
        """Undo one `add`."""
        self._by_name[name].remove(callback)
        if not self._by_name[name]:
            del self._by_name[name]
        if not self._by_name:
            self._stop_listening()

    def _on_changes(self, changes: list[Any]) -> None:
        if changes:  # a change without a predecessor may replace a variable, if the state backend has lost data
            names = [one.name for one in changes if type(one) is Change and (one.what == "removed" or not one.before)]
        else:  # a snapshot was restored
            names = list(self._by_name)
        for name in names:
            for callback in list(self._by_name.get(name, ())):
                callback()
