"""Ecosystem role status and restarts over HTTP.

GET /ecosystems            every role in the mesh, by node
POST /ecosystems/restart   {"role": "inference.cache" or "inference", "node": name or id (default: all)}
"""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response

MAX_BODY_BYTES = 4096


class RestartBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /ecosystems/restart."""

    role: str
    node: str | None = None


class EcosystemRoutes:
    """Handlers for /ecosystems."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/ecosystems", self.listed),
            Route("/ecosystems/restart", self.restart, methods=["POST"]),
        ]

    async def listed(self, _: Request) -> Response:
        """List the roles on all live nodes."""
        return json_response(await self._node.ecosystems.look())

    async def restart(self, request: Request) -> Response:
        """Restart roles and return {node: [role, …]}."""
        try:
            body = msgspec.json.decode(await read_body(request, MAX_BODY_BYTES), type=RestartBody)
        except UNDECODABLE as error:
            raise InvalidInput(f'body: {error}; send {{"role": "NAME.ROLE"}}') from None
        return json_response(await self._node.ecosystems.restart(body.role, node=body.node))
