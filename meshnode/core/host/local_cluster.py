"""Finds the running nodes of `meshnode cluster up`, and tells code in another mesh how to join them."""

from __future__ import annotations

import os
from typing import Any

from meshnode.core.host.node_registry import cluster_record, is_running_here


def running_cluster_nodes() -> list[dict[str, Any]]:
    """Return the ready files of the cluster's running nodes, each with its "key_file"."""
    nodes = (node for node in cluster_record().get("nodes", ()) if node.get("ready") and is_running_here(node))
    return [{**node["ready"], "key_file": node.get("key_file")} for node in nodes]


def cluster_apart_from(mesh_id: str | None) -> dict[str, Any] | None:
    """Return one of the `running_cluster_nodes`, unless they belong to this mesh."""
    return next((node for node in running_cluster_nodes() if node["mesh_id"] != mesh_id), None)


def is_in_cluster(node_id: str | None) -> bool:
    """Return whether the cluster's record has a node with this id."""
    return any(node["ready"]["node_id"] == node_id for node in cluster_record().get("nodes", ()) if node.get("ready"))


def stand_in_base(port: int) -> str:
    """Return the base URL of the stand-in model at a port."""
    return f"http://127.0.0.1:{port}/v1"


def cluster_stand_in() -> str | None:
    """Return the base URL of the cluster's stand-in model, if it has one."""
    process = cluster_record().get("stand_in")
    return stand_in_base(process["port"]) if process else None


def is_cluster_node() -> bool:
    """Return whether this process is one of the cluster's nodes."""
    return any(node["pid"] == os.getpid() for node in running_cluster_nodes())


def how_to_join(node: dict[str, Any]) -> str:
    """Return advice for joining one of the `running_cluster_nodes`, in words that suit flags and arguments alike."""
    key = f" and the key file {node['key_file']}" if node["key_file"] else ""
    return f"to join the cluster, give the seed {node['gossip']}{key}"
