"""Loads the app anew on nodes that run, once its files were changed; no task is lost, and none is interrupted.

Each node starts new workers, and only when all of them have loaded the app do they take the place of the old ones,
which end with their work. If the app does not load, everything stays as it was. What a node runs in its own process
(handlers, listeners, variables' declarations) stays what it was until the node is restarted.
"""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar

import msgspec

from channels.transport import ChannelName
from meshnode.errors import MeshError
from meshnode.mesh import Member, Mesh, Request

TIMEOUT_S = 200.0  # loading may take a minute, and is begun anew if the files change meanwhile


class Reloaded(msgspec.Struct, array_like=True, frozen=True):
    """What a node's workers run now. version: of the app's sources; empty if it is not known."""

    version: str
    programs: list[str]


class Reload(Request[Reloaded], array_like=True, frozen=True):
    """Load the app anew. Refused with AppError if it does not load, InvalidInput where there is none to load."""

    command: ClassVar[str] = "mesh.reload"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Reloaded]] = Reloaded


async def reload(mesh: Mesh) -> dict[str, Any]:
    """Have this node load its app anew; returns {"node", "version", "programs"}. Raises what `Reload` says."""
    return await _reload(mesh, mesh.me)


async def reload_all(mesh: Mesh) -> list[dict[str, Any]]:
    """The same on every node of the mesh that offers programs, at once; one that can't has an "error" instead."""
    members = [member for member in mesh.members() if member.state == "alive" and member.programs]
    return await asyncio.gather(*(_reload_or_tell(mesh, member) for member in members))


async def _reload_or_tell(mesh: Mesh, member: Member) -> dict[str, Any]:
    try:
        return await _reload(mesh, member)
    except MeshError as error:
        return {"node": member.name, "error": str(error)}


async def _reload(mesh: Mesh, member: Member) -> dict[str, Any]:
    reloaded = await mesh.request(member.node_id, Reload(), timeout_s=TIMEOUT_S)
    return {"node": member.name, "version": reloaded.version, "programs": reloaded.programs}
