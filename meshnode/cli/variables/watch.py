"""The position of `vars watch`, from which it resumes after a lost connection."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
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


class ResumingCurrentWatch:
    """The current value of one variable or of all, and then every change. Each new connection catches up."""

    def __init__(self, name: str | None) -> None:
        self._path = (
            "/current-variables/watch" if name is None else f"/current-variables/watch?name={quote(name, safe='')}"
        )
        self._latest: dict[str, dict[str, Any]] = {}  # the last change of each variable that exists
        self._version: int | None = None  # up to which everything has been yielded

    def read(self, node: NodeTarget) -> Iterator[dict[str, Any] | None]:
        """Yield the changes that no earlier call has yielded, and None to show that the node has responded."""
        lines = get_lines(node, self._path)
        header = next(lines, None)
        if header is None:
            return
        yield None
        version = header["version"]
        missed = [self._version + 1, version] if self._version is not None and self._version < version else None
        for change in self._differences(header, lines):
            yield self._record({**change, "missed": missed})
            missed = None
        self._version = version
        for change in lines:
            self._version = change["version"]
            yield self._record(change)

    def _differences(self, header: dict[str, Any], lines: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """Read the current values. Yield those that are new, and then a removal for each missing variable."""
        for change in islice(lines, len(header["names"])):
            if change != self._latest.get(change["name"]):
                yield change
        removal = {"what": "removed", "version": header["version"], "metadata": {}, "writer": "", "wall_ms": 0}
        for name in sorted(self._latest.keys() - header["names"]):
            last = self._latest[name]
            yield {**last, **removal, "before": last["version"]}

    def _record(self, change: dict[str, Any]) -> dict[str, Any]:
        if change["what"] == "removed":
            self._latest.pop(change["name"], None)
        else:
            self._latest[change["name"]] = {**change, "missed": None}
        return change
