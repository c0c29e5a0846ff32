"""Key status, key reload and certificate revocation over HTTP.

Keys are never transmitted: a node reloads its own key file, and revocations are signed by the authority.
"""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.errors import InvalidInput
from meshnode.server.exposure import exposures
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response

MAX_BODY_BYTES = 4096


class Revocation(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /security/revoke: a hex-encoded revocation."""

    statement: str


class SecurityRoutes:
    """Handlers for /security."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/security", self.show),
            Route("/security/reload", self.reload, methods=["POST"]),
            Route("/security/revoke", self.revoke, methods=["POST"]),
        ]

    async def show(self, _: Request) -> Response:
        """Return the encryption status, the key ids and any warnings about the configuration."""
        warnings = exposures(self._node.config)
        return json_response({**self._node.security(), **({"warnings": warnings} if warnings else {})})

    async def reload(self, _: Request) -> Response:
        """Read the mesh key file again."""
        return json_response(self._node.reload_keys())

    async def revoke(self, request: Request) -> Response:
        """Broadcast a revocation signed by the certificate authority."""
        try:
            body = msgspec.json.decode(await read_body(request, MAX_BODY_BYTES), type=Revocation)
            statement = bytes.fromhex(body.statement)
        except (msgspec.MsgspecError, ValueError) as error:
            raise InvalidInput(f"body: {error}") from None
        return json_response(self._node.revoke(statement))
