"""Nodes as processes, for `Cluster` and `meshnode cluster`. A node is a dict, which the command stores as JSON."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from meshnode.core.host.detached_process import spawn, wait_until
from meshnode.core.host.node_registry import is_running_here, process_record, read_private
from meshnode.errors import MeshError

READY_TIMEOUT_S = 120.0
COMMAND = (sys.executable, "-m", "meshnode")


def spawn_node(name: str, arguments: Sequence[str], log: Path, ready_file: Path, **options: Any) -> dict[str, Any]:
    """Run `meshnode start`, with the options of `spawn_server`."""
    return spawn_server(name, ["start", "--name", name, *arguments], log, ready_file, **options)


def spawn_server(
    name: str,
    arguments: Sequence[str],
    log: Path,
    ready_file: Path,
    *,
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
) -> dict[str, Any]:
    """Run a command that takes --ready-file in a session of its own, without waiting for it."""
    ready_file.unlink(missing_ok=True)
    command = [*COMMAND, *arguments, "--ready-file", str(ready_file.absolute())]
    process = spawn(command, log, environment, folder)
    process.returncode = 0  # `is_alive` reaps it, so Popen must neither wait for it nor warn
    return {
        "name": name,
        **process_record(process.pid),
        "ready_file": str(ready_file),
        "log": str(log),
        "ready": None,
    }


def wait_ready(node: dict[str, Any]) -> None:
    """Wait until a node serves, and store its ready file as "ready". Raises MeshError with its error."""

    def ready_or_gone() -> bool:
        node["ready"] = read_private(Path(node["ready_file"]))
        return node["ready"] is not None or not is_alive(node)

    if not wait_until(ready_or_gone, READY_TIMEOUT_S) or node["ready"] is None:
        raise MeshError(f"{node['name']} did not start: {_last_line(Path(node['log']))} (log: {node['log']})")


def is_alive(node: dict[str, Any]) -> bool:
    """Whether a node's process is running."""
    with contextlib.suppress(ChildProcessError):
        # If this command started the node, reap it so that it does not remain a zombie.
        os.waitpid(node["pid"], os.WNOHANG)
    return is_running_here(node)


def send_signal(node: dict[str, Any], number: signal.Signals) -> None:
    """Signal a node, if it is running."""
    if is_alive(node):
        with contextlib.suppress(ProcessLookupError):
            os.kill(node["pid"], number)


def _last_line(log: Path) -> str:
    lines = [line for line in log.read_text(errors="replace").splitlines() if line.strip()]
    errors = [line for line in lines if line.startswith("error: ")]
    return (errors or lines or ["it produced no output"])[-1].removeprefix("error: ")
