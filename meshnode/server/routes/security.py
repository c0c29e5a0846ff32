"""Key status, key reload and certificate revocation over HTTP.

Keys are never transmitted: a node reloads its own key file, and revocations are signed by the authority.
"""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.server.exposure import exposures
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.server.unreached_nodes import unreached_nodes

MAX_BODY_BYTES = 4096


class Revocation(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /security/revoke: a hex-encoded revocation."""

    statement: str


async def get_status(request: Request) -> Response:
    """Return the encryption status, the key ids and any warnings about the configuration."""
    node = node_of(request)
    warnings = exposures(node.config)
    return json_response({**node.security(), **({"warnings": warnings} if warnings else {})})


async def reload_keys(request: Request) -> Response:
    """Read the mesh key file again."""
    return json_response(node_of(request).reload_keys())


async def revoke_certificate(request: Request) -> Response:
    """Broadcast a revocation signed by the certificate authority. `unreached` names the nodes that may lack it."""
    body = await parse_body(request, Revocation, MAX_BODY_BYTES)
    try:
        statement = bytes.fromhex(body.statement)
    except ValueError as error:
        raise InvalidInput(f"body: {error}") from None
    revoked = (node := node_of(request)).revoke(statement)
    return json_response({**revoked, "unreached": await unreached_nodes(node.mesh, revoked["revoked"])})


ROUTES = [
    Route("/security", get_status),
    Route("/security/reload", reload_keys, methods=["POST"]),
    Route("/security/revoke", revoke_certificate, methods=["POST"]),
]
