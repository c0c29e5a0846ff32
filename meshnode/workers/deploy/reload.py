"""Reloads the app on running nodes without losing or interrupting tasks.

New workers take over once all have loaded the app, and the old ones drain. If loading fails, nothing changes. Code in
the node's own process (handlers, listeners, variable declarations) changes only on restart.
"""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar

import msgspec

from channels.transport import ChannelName
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import MeshError, Unreachable
from meshnode.mesh import Member, Mesh, Request

TIMEOUT_S = 600.0  # loading may take a minute and restarts if the files change


class Reloaded(msgspec.Struct, array_like=True, frozen=True):
    """The app version (empty if unknown) and programs after a reload."""

    version: str
    programs: list[str]


class Reload(Request[Reloaded], array_like=True, frozen=True):
    """Request to reload the app. Fails with AppError if it does not load, or InvalidInput if there is none."""

    command: ClassVar[str] = "mesh.reload"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Reloaded]] = Reloaded


async def reload(mesh: Mesh, node: str | None = None) -> dict[str, Any]:
    """Reload a node's app, by default this one's, and return {"node", "version", "programs"}.

    node: a name or id. Raises Unreachable, and the errors of `Reload`.
    """
    if node is None:
        return await _reload(mesh, mesh.me)
    for member in mesh.members():
        if member.state == "alive" and node in (member.name, member.node_id):
            return await _reload(mesh, member, node)  # the mesh resolves a name that several members have
    hint = did_you_mean(node, (member.name for member in mesh.members()), end=" ")
    raise Unreachable(f"no live member is named {node!r}; {hint}`meshnode members` lists them")


async def reload_all(mesh: Mesh) -> list[dict[str, Any]]:
    """Reload all nodes that offer programs, concurrently. The entry of a failed node has an "error"."""
    members = [member for member in mesh.members() if member.state == "alive" and member.programs]
    return await asyncio.gather(*(_try_reload(mesh, member) for member in members))


async def _try_reload(mesh: Mesh, member: Member) -> dict[str, Any]:
    try:
        return await _reload(mesh, member)
    except MeshError as error:
        return {"node": member.name, "error": str(error)}


async def _reload(mesh: Mesh, member: Member, peer: str = "") -> dict[str, Any]:
    reloaded = await mesh.request(peer or member.node_id, Reload(), timeout_s=TIMEOUT_S)
    return {"node": member.name, "version": reloaded.version, "programs": reloaded.programs}
