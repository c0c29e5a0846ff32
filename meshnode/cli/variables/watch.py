"""The position of `vars watch` in a variable's history, from which it resumes after a lost connection."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.http_client import NodeTarget, get, get_lines
from meshnode.cli.connection.reconnection import RETRY_S
from meshnode.errors import InvalidInput


class ResumingWatch:
    """The changes of one variable after a version, by default the current one. Raises InvalidInput if it is unknown."""

    def __init__(self, node: NodeTarget, name: str, after: int | None) -> None:
        self._name = name
        self._path = f"/variables/{quote(name, safe='')}"
        self.after: int = get(node, self._path)["version"] if after is None else after
        self._last = self._change_at_cursor(get(node, f"{self._path}/history"))
        self._is_resuming = False

    def read(self, node: NodeTarget) -> Iterator[dict[str, Any] | None]:
        """Yield the changes that no earlier call has yielded, and None to show that the node has responded."""
        if self._is_resuming:
            yield from self._check_cursor(node)
        self._is_resuming = True
        yield None
        for change in get_lines(node, f"{self._path}/watch?after={self.after}"):
            self.after, self._last = change["version"], change
            yield change

    def _check_cursor(self, node: NodeTarget) -> Iterator[None]:
        """Start over if versions were reused, as after a restart without a data directory or from a backup."""
        if not (history := self._current_history(node)):
            print_status(f"warning: {self._name} is no longer registered; waiting for it")
        while not history:
            yield None
            time.sleep(RETRY_S)
            history = self._current_history(node)
        found, last = self._change_at_cursor(history), self._last
        if found and not (last and all(found[key] == last[key] for key in ("version", "value", "wall_ms"))):
            print_status(f"warning: the history of {self._name} was replaced; printing the new one from its start")
            self.after, self._last = 0, None

    def _current_history(self, node: NodeTarget) -> Any:
        with suppress(InvalidInput):
            get(node, f"{self._path}?consistency=linearizable")  # a lagging copy would look like another history
            return get(node, f"{self._path}/history")
        return []

    def _change_at_cursor(self, history: list[dict[str, Any]]) -> dict[str, Any] | None:
        return next((change for change in reversed(history) if change["version"] <= self.after), None)
