"""Runs a local cluster as detached processes.

`cluster.json` in the runtime directory records each process id and start time, so that `down` stops exactly the
processes that `up` started. Logs go to the cache directory. If another host with the same home has its cluster there,
this host uses a subdirectory of each.
"""

from __future__ import annotations

import contextlib
import fcntl
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshnode.core.host.detached_process import wait_until
from meshnode.core.host.process_records import is_from_this_host, origin
from meshnode.errors import MeshError
from meshnode.testing.processes import is_alive, send_signal, spawn_node, wait_ready

STOP_TIMEOUT_S = 15.0
_SCRATCH = "cluster-data"


def up(
    count: int, *, app: str | None, workers: int | None, data_dir: Path | None, port: int
) -> tuple[list[dict[str, Any]], int]:
    """Start nodes until `count` are running. Returns the nodes and the number started. Raises MeshError.

    port: the first node's base port. Other nodes, and port 0, use free ports.
    """
    from meshnode.cli.node.options import load

    needs_scratch = data_dir is None and load(None).data_dir is not None  # that one belongs to the host's own node
    arguments = [*(["--app", app] if app else []), *(["--workers", str(workers)] if workers is not None else [])]
    with _state() as (folder, nodes):
        data_dir = folder / _SCRATCH if needs_scratch else data_dir
        alive = {node["name"]: node for node in nodes if is_alive(node)}
        nodes[:] = list(alive.values())
        seed = next((node["ready"]["gossip"] for node in nodes if node.get("ready")), None)
        missing = [name for number in range(1, count + 1) if (name := f"node-{number}") not in alive]
        started: list[dict[str, Any]] = []
        for name in missing[: max(0, count - len(alive))]:
            _check_free(name)
            placed = ["--port", str(port if seed is None else 0), *arguments]
            started.append(_spawn(folder, name, seed, placed, data_dir))
            nodes.append(started[-1])
            _write(folder, nodes)
            if seed is None:
                # The other nodes need its address as their seed.
                wait_ready(started[-1])
                seed = started[-1]["ready"]["gossip"]
        for node in started:
            wait_ready(node)
        return [_node_summary(node) for node in nodes], len(started)


def down() -> tuple[list[str], list[str]]:
    """Stop the cluster, killing nodes after a timeout. Returns the names of all stopped and of killed nodes."""
    with _state() as (folder, nodes):
        running = [node for node in nodes if is_alive(node)]
        for node in running:
            send_signal(node, signal.SIGTERM)
        wait_until(lambda: not any(map(is_alive, running)), STOP_TIMEOUT_S)
        forced = [node["name"] for node in running if is_alive(node)]
        for node in running:
            send_signal(node, signal.SIGKILL)
        for node in nodes:
            Path(node["ready_file"]).unlink(missing_ok=True)
        nodes.clear()
        shutil.rmtree(folder / _SCRATCH, ignore_errors=True)
    return [node["name"] for node in running], forced


def status() -> list[dict[str, Any]]:
    """The nodes that `up` started."""
    with _state() as (_, nodes):
        return [_node_summary(node) for node in nodes]


@contextlib.contextmanager
def _state() -> Iterator[tuple[Path, list[dict[str, Any]]]]:
    """Lock and yield this host's directory and stored node list, and write the list back even on error."""
    from meshnode.core.host.node_registry import runtime_dir

    with open(runtime_dir() / "cluster.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        folder, own = runtime_dir(), runtime_dir() / f"cluster-on-{origin()['host']}"
        if _read(own) or any("host" in node and not is_from_this_host(node) for node in _read(folder)):
            (folder := own).mkdir(mode=0o700, exist_ok=True)
        nodes = _read(folder)
        try:
            yield folder, nodes
        finally:
            _write(folder, nodes)


def _read(folder: Path) -> list[dict[str, Any]]:
    from meshnode.core.host.node_registry import read_private

    return list((read_private(folder / "cluster.json") or {}).get("nodes", []))


def _write(folder: Path, nodes: list[dict[str, Any]]) -> None:
    from meshnode.core.host.node_registry import write_private

    write_private(folder / "cluster.json", {"nodes": nodes})


def _spawn(folder: Path, name: str, seed: str | None, arguments: list[str], data_dir: Path | None) -> dict[str, Any]:
    from meshnode.core.host.node_registry import cache_dir, runtime_dir

    log = cache_dir() / "cluster" / folder.relative_to(runtime_dir()) / f"{name}.log"
    log.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    arguments = arguments + (["--seed", seed] if seed else [])
    if data_dir:
        with contextlib.suppress(OSError):  # the node reports an unusable directory
            data_dir.mkdir(mode=0o700, parents=True)
        arguments += ["--data-dir", str(data_dir / name)]
    return spawn_node(name, arguments, log, folder / f"{name}.ready")


def _node_summary(node: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": node["name"],
        "state": "running" if is_alive(node) else "dead",
        "pid": node["pid"],
        "gossip": (node["ready"] or {}).get("gossip"),
        "http": (node["ready"] or {}).get("http"),
        "log": node["log"],
    }


def _check_free(name: str) -> None:
    from meshnode.core.host.node_registry import running

    for other in running():
        if other.name == name:
            raise MeshError(
                f"the name {name} is in use: a node started by hand (pid {other.pid}) has it; stop that one, "
                "or start it again with another --name"
            )
