"""A mesh node: its components, their wiring, and its public API.

A module imports only from its own row and those below:

    blocking       the blocking client behind `connect`
    features       `Node`: a core node with workers, models, runs, jobs and an HTTP server
      controllers  the feature of automatic tuning
    core           `CoreNode`: the channels, gossip and Raft
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from meshnode.node.features.node import Node

__all__ = ["Node"]


def __getattr__(name: str) -> Any:
    if name != "Node":  # lazy, so that the core loads no feature
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("meshnode.node.features.node").Node
