"""A mesh node: its components, their wiring, and its public API.

core_node        CoreNode: the lifecycle, with channels, gossip and Raft
core_assembly    creates and connects the core's components
core_components  joining, health and leaving, with hooks for each `Feature`
node             Node: a core node with all features, and their operations
assembly         creates and connects the features' components
components       the features' hooks
blocking_client  the blocking API behind `connect`
admission        the requests accepted while starting and draining
drain            finishes the work in flight before leaving
listeners        binds sockets; `addresses` picks what to advertise
facade           the `Mesh` interface, over `member_directory` and `dispatch`
task_service     the local workers
events           broadcast events and queries
controllers      automatic tuning
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from meshnode.node.node import Node

__all__ = ["Node"]


def __getattr__(name: str) -> Any:
    if name != "Node":  # lazy, so that the core loads no feature
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("meshnode.node.node").Node
