"""The warning for a change to shared state that exists only in memory."""

from __future__ import annotations

from meshnode.server.node_protocol import ServedNode
from meshnode.state.replication.steadiness import is_memory_only


def persistence_warning(node: ServedNode, consequence: str) -> dict[str, str]:
    """Return a response's `warning` field if no voter has a data directory, otherwise nothing."""
    if not is_memory_only(node.members()):
        return {}
    return {"warning": f"no voter has a --data-dir, so {consequence} if all nodes stop; start a server with one"}
