"""Lists and stops the processes of a local cluster."""

from __future__ import annotations

import shlex
import shutil
import signal
from collections.abc import Iterable
from typing import Any

from meshnode.cli.cluster.record import Process, locked_record
from meshnode.cli.cluster.stand_in import IMITATED, stand_in_caches
from meshnode.core.host.detached_process import wait_until
from meshnode.core.host.node_registry import stored_cluster_nodes
from meshnode.testing.processes import is_alive, send_signal

DRAIN_TIMEOUT_S = 5.0  # for nodes that offer a vendor's models
STOP_TIMEOUT_S = DRAIN_TIMEOUT_S + 20.0  # without a quorum, each step of leaving takes its whole `leave_timeout_s`


def down(*, delete: bool) -> tuple[list[str], list[str]]:
    """Stop the cluster, and delete its data if asked. Returns the names of all stopped and of killed nodes."""
    with locked_record() as record:
        running = [name for name, node in record.nodes.items() if is_alive(node)]
        forced = stop(record.nodes.values())
        stop(record.processes)  # the stand-in, which draining nodes still need
        record.forget_processes()
        shutil.rmtree(stand_in_caches(), ignore_errors=True)
        if delete:
            record.delete_data()
    return running, forced


def flags_in_use() -> str:
    """Return the flags with which `up` would start the present nodes again, each after a space."""
    with locked_record() as record:
        if not record.nodes:
            return ""
        flags = ["-n", str(len(record.nodes))]
        if record.setup.get("accept_apps"):
            flags.append("--accept-apps")
        for name in record.setup.get("providers", ()):
            is_imitated = record.stand_in is not None and name == IMITATED.name
            flags += ["--stand-in"] if is_imitated else ["--provider", name]
        newest = list(record.nodes.values())[-1]
        for name in ("app", "workers"):
            if newest.get(name) is not None:
                flags += [f"--{name}", str(newest[name])]
        return f" {shlex.join(flags)}"


def stored_data() -> str | None:
    """Return the directory with the cluster's data, if it has any."""
    with locked_record() as record:
        directory = str(record.directory)
    return directory if stored_cluster_nodes(directory) else None


def status() -> list[dict[str, Any]]:
    """The nodes that `up` started."""
    with locked_record() as record:
        return [_node_summary(node) for node in record.nodes.values()]


def has_stand_in_died() -> bool:
    """Whether the cluster has a stand-in model that is not running."""
    with locked_record() as record:
        return record.stand_in is not None and not is_alive(record.stand_in)


def stop(processes: Iterable[Process]) -> list[str]:
    """Stop processes, and return the names of those that had to be killed after a timeout."""
    running = list(filter(is_alive, processes))

    def end_with(number: signal.Signals) -> None:
        for process in running:
            send_signal(process, number)
        wait_until(lambda: not any(map(is_alive, running)), STOP_TIMEOUT_S)

    end_with(signal.SIGTERM)
    forced = [process["name"] for process in running if is_alive(process)]
    end_with(signal.SIGKILL)
    return forced


def _node_summary(node: Process) -> dict[str, Any]:
    return {
        "name": node["name"],
        "state": "running" if is_alive(node) else "dead",
        "pid": node["pid"],
        "gossip": (node["ready"] or {}).get("gossip"),
        "http": (node["ready"] or {}).get("http"),
        "log": node["log"],
    }
