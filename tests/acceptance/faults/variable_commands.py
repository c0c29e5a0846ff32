"""Writes and reads the variable `x` through the command line, retrying while the mesh recovers."""

from __future__ import annotations

from tests.e2e.conftest import Cluster
from tests.support.waiting import wait_until


def write(cluster: Cluster, node: str, value: int) -> None:
    wait_until(lambda: done(cluster, "vars", "set", "x", str(value), "--node", node), f"{node} to write {value}")


def read(cluster: Cluster, node: str, value: int) -> None:
    """Wait until a linearizable read on the node returns `value`."""
    command = ("vars", "get", "x", "--node", node, "--consistency", "linearizable")
    wait_until(lambda: cluster.meshnode(*command, check=False).stdout.strip() == str(value), f"{node} to read {value}")


def done(cluster: Cluster, *command: str) -> bool:
    return cluster.meshnode(*command, check=False).returncode == 0
