"""Ecosystem role status and restarts over HTTP.

GET /ecosystems            every role in the mesh, by node
POST /ecosystems/restart   {"role": "inference.cache" or "inference", "node": name or id (default: all)}
"""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.gateway.http.request_body import parse_body
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 4096


class RestartBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /ecosystems/restart."""

    role: str
    node: str | None = None


async def list_roles(request: Request) -> Response:
    """List the roles on all live nodes."""
    return json_response(await node_of(request).ecosystems.status())


async def restart_roles(request: Request) -> Response:
    """Restart roles and return {node: [role, …]}."""
    node = node_of(request)
    body = await parse_body(request, RestartBody, MAX_BODY_BYTES, expected='{"role": "NAME.ROLE"}')
    return json_response(await node.ecosystems.restart(body.role, node=body.node))


ROUTES = [
    Route("/ecosystems", list_roles),
    Route("/ecosystems/restart", restart_roles, methods=["POST"]),
]
