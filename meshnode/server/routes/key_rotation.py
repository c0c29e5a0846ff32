"""`POST /security/rotate` replaces the mesh key on all connected members. No key appears in a request or response."""

from __future__ import annotations

from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from consensus.machines.runs import UNFINISHED
from meshnode.cluster.security.factory import has_own_key
from meshnode.cluster.security.key_rotation import participants, rotate_key
from meshnode.core.text.suggestions import did_you_mean
from meshnode.detached.chunks import read_part
from meshnode.detached.shipment import MANIFEST, read_any_copy
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.jobs.parts import KIND, PROJECT
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.shipping.project import Project

MAX_BODY_BYTES = 64 * 1024


class RotateBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /security/rotate. exclude: names or ids of members. force: skip the safety checks."""

    exclude: tuple[str, ...] = ()
    force: bool = False


async def rotate(request: Request) -> Response:
    """Rotate the key, and return its id and the names of the members that have it and that are locked out."""
    node, body = node_of(request), await parse_body(request, RotateBody, MAX_BODY_BYTES)
    if not has_own_key(node.config):
        raise InvalidInput("this mesh has no key of its own to rotate; found one with `meshnode up`")
    excluded = _node_ids(node, body.exclude)
    if not body.force:
        await _check_safe(node, excluded)
    key_id, rotated, left_out = await rotate_key(node.mesh, excluded)
    return json_response(
        {"key": key_id, "rotated": [one.name for one in rotated], "left_out": [one.name for one in left_out]}
    )


def _node_ids(node: ServedNode, names: tuple[str, ...]) -> set[str]:
    members = node.members()
    if unknown := set(names) - {name for one in members for name in (one.name, one.node_id)}:
        hint = did_you_mean(min(unknown), (one.name for one in members), end=" ")
        raise InvalidInput(f"no member is called {min(unknown)!r}; {hint}see `meshnode members`")
    found = {one.node_id for one in members if one.name in names or one.node_id in names}
    if node.mesh.me.node_id in found:
        raise InvalidInput("a node cannot exclude itself, because it makes the new key; rotate on another machine")
    return found


async def _check_safe(node: ServedNode, excluded: set[str]) -> None:
    """Raise InvalidInput if the rotation would cost the quorum or a job's secrets, or NoLeader if that is unknown."""
    await node.mesh.state.barrier("linearizable")
    voters = set(node.status()["voters"])
    if 2 * len(voters & {one.node_id for one in participants(node.mesh, excluded)}) <= len(voters):
        raise InvalidInput(
            "the nodes that would get the new key are no majority of the voters; first run `meshnode down --leave` "
            "on those that you exclude, or add --force"
        )
    runs = node.mesh.state.machine.runs
    for run_id, is_job in [(one.run_id, one.spec.kind == KIND) for one in runs if one.status in UNFINISHED]:
        if is_job and (await (await node.jobs.get(run_id)).stored.spec()).secrets:
            raise InvalidInput(
                f"job {run_id} has secrets under the current key, and could not restart without it; wait for it or "
                "cancel it, or add --force"
            )
        manifest = await read_part(partial(read_any_copy, node.mesh, run_id), PROJECT if is_job else MANIFEST)
        if manifest is not None and msgspec.json.decode(manifest, type=Project).sealed:
            raise InvalidInput(
                f"run {run_id} has variables or .env files under the current key, and could not restart without it; "
                "wait for it or cancel it, or add --force"
            )


ROUTES = [Route("/security/rotate", rotate, methods=["POST"])]
