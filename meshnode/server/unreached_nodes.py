"""Finds the nodes on which a revocation may not be in force yet."""

from __future__ import annotations

from meshnode.core.fan_out import request_all
from meshnode.errors import UnknownMethod
from meshnode.mesh import Mesh
from meshnode.models.limits.budget_calendar import GetTime

TIMEOUT_S = 3.0


async def unreached_nodes(mesh: Mesh, revoked_node: str = "") -> list[str]:
    """Return the names of the nodes that have not left, and do not respond now. Gossip notices a cut only later."""
    skipped = (mesh.me.node_id, revoked_node)
    nodes = [one for one in mesh.members() if one.role == "node" and one.state != "left" and one.node_id not in skipped]
    asked = [one.node_id for one in nodes if one.state in ("alive", "suspect")]
    errors = (await request_all(mesh, asked, GetTime(), timeout_s=TIMEOUT_S)).errors
    reached = {node for node in asked if node not in errors or isinstance(errors[node], UnknownMethod)}
    missed = {one.name for one in nodes if one.node_id not in reached}
    live = {mesh.me.name, *(one.name for one in nodes if one.node_id in reached)}
    return sorted(f"the former {name}" if name in live else name for name in missed)
