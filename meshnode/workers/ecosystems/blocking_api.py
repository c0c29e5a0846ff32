"""Ecosystems for blocking code: each method waits for the loop of the node, on a thread of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.state.blocking_api import Runner
from meshnode.workers.ecosystems.service import Ecosystems


class BlockingEcosystems:
    """As `meshnode.workers.ecosystems.service.Ecosystems`; safe to use from many threads."""

    def __init__(self, run: Runner, ecosystems: Ecosystems) -> None:
        self._run = run
        self._ecosystems = ecosystems

    def call(self, name: str, inputs: Mapping[str, Any], *, timeout_s: float = 120.0) -> Any:
        """Call an ecosystem, or any other program, once, and return its outputs; see `Ecosystems.call`."""
        return self._run(self._ecosystems.call(name, inputs, timeout_s=timeout_s))

    def look(self) -> list[dict[str, Any]]:
        """How each role does on each living node."""
        return self._run(self._ecosystems.look())

    def restart(self, path: str, *, node: str | None = None) -> dict[str, list[str]]:
        """Start a role, or a whole ecosystem, anew; by node, which roles."""
        return self._run(self._ecosystems.restart(path, node=node))
