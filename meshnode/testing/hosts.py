"""The hosts of a `Cluster`, as processes with separate directories."""
# ruff: noqa: D102 - `Hosts` documents the methods

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from meshnode.errors import InvalidInput
from meshnode.testing.ports import reserve_ports
from meshnode.testing.processes import COMMAND, is_alive, spawn_node, wait_ready
from meshnode.testing.reaper import MARKER, stop_processes

KEY_FILE, TOKEN_FILE = "mesh.key", "node.token"  # in the cluster's directory


class Hosts(Protocol):
    """Runs nodes by name."""

    def start(self, name: str, seeds: Sequence[str]) -> None:
        """Start a node with its earlier data and ports, if any. seeds: the names of running nodes."""

    def wait_ready(self, name: str) -> tuple[str, str]:
        """Wait until a node has joined. Return the addresses at which this machine reaches its gossip and HTTP."""

    def kill(self, name: str) -> None:
        """Kill a node and its workers."""

    def set_connected(self, name: str, *, connected: bool) -> None:
        """Attach a node to the network, or detach it."""

    def run(self, name: str, arguments: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
        """Run the command line on a node's host. options: those of `subprocess.run`."""

    def log(self, name: str) -> str:
        """Return a node's output."""

    def close(self) -> None:
        """Stop and remove everything."""


class ProcessHosts(Hosts):
    """Nodes that see neither the user's own settings and nodes, nor each other's files."""

    def __init__(self, directory: Path, folder: Path, variables: Mapping[str, str]) -> None:
        self._directory, self._folder, self._variables = directory, folder, variables
        self._nodes: dict[str, dict[str, Any]] = {}
        self._ports: dict[str, int] = {}
        self._stack = contextlib.ExitStack()

    def start(self, name: str, seeds: Sequence[str]) -> None:
        (home := self._directory / name).mkdir(exist_ok=True)
        if name not in self._ports:
            self._ports[name] = reserve_ports(self._stack)
        flags = [f"--port={self._ports[name]}", *(f"--seed={self._nodes[seed]['ready']['gossip']}" for seed in seeds)]
        self._nodes[name] = spawn_node(
            name, flags, home / "log", home / "ready", environment=self._environment(name), folder=self._folder
        )

    def wait_ready(self, name: str) -> tuple[str, str]:
        wait_ready(node := self._nodes[name])
        return node["ready"]["gossip"], node["ready"]["http"]

    def kill(self, name: str) -> None:
        if is_alive(node := self._nodes[name]):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(node["pid"], signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(node["pid"], 0)

    def set_connected(self, name: str, *, connected: bool) -> None:  # noqa: ARG002 - the protocol's signature
        raise InvalidInput("processes share one network, which cannot be partitioned; use Cluster(docker=True)")

    def run(self, name: str, arguments: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*COMMAND, *arguments], env=self._environment(name), cwd=self._folder, **options)

    def log(self, name: str) -> str:
        return Path(self._nodes[name]["log"]).read_text(errors="replace") if name in self._nodes else ""

    def close(self) -> None:
        try:
            stop_processes(str(self._directory))
        finally:
            for name in self._nodes:
                self.kill(name)
            self._stack.close()

    def _environment(self, name: str) -> dict[str, str]:
        home = self._directory / name
        return {
            **{key: value for key, value in os.environ.items() if not key.startswith("MESHNODE_")},
            MARKER: str(self._directory),
            "TMPDIR": str(self._directory),  # a killed node cannot remove its sockets
            "XDG_STATE_HOME": str(home),
            "DSPY_CACHEDIR": str(home / "dspy"),
            "MESHNODE_CONFIG_FILE": "",
            "MESHNODE_RUNTIME_DIR": str(home / "run"),
            "MESHNODE_DATA_DIR": str(home / "data"),
            "MESHNODE_ACCEPT_APPS": str(home / "apps"),
            "MESHNODE_KEY_FILE": str(self._directory / KEY_FILE),
            "MESHNODE_TOKEN_FILE": str(self._directory / TOKEN_FILE),
            **self._variables,
        }
