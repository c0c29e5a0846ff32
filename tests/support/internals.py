"""The private parts of a node that tests commonly need. When they move, only this module changes."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from meshnode import BlockingMesh, Node
    from meshnode.node.features.components import NodeComponents


def components_of(node: Node) -> NodeComponents:
    """Return the components of a started node."""
    assert node._parts is not None, "the node has not started"
    return node._parts


def node_behind(mesh: BlockingMesh) -> Node:
    """Return the node of a blocking client. It runs on another thread, so await its methods with `run_on`."""
    return mesh._node


def run_on(mesh: BlockingMesh, work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on the event loop of a blocking client's node."""
    return mesh._run(work)


def http_target(cluster, name):
    """Return the address and token of a `Cluster`'s node. Raises Unreachable while it is killed."""
    return cluster._node(name)


def process_id(cluster, name):
    """Return the process id of a `Cluster`'s node, which must not be a container."""
    return cluster._hosts._nodes[name]["pid"]
