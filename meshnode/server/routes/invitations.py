"""Creates, lists and revokes invitations over HTTP. Every route needs the node token."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.cluster.invitations.service import create_invitation, list_invitations, revoke_invitation
from meshnode.cluster.invitations.store import Invitation
from meshnode.cluster.invitations.token import parse_token
from meshnode.cluster.security.factory import has_own_key
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.mesh import Member
from meshnode.server.access_rules import AccessRoute
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 4096
MAX_LIFETIME_S = 30 * 86_400


class CreateBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /invitations. address: the HOST or HOST:PORT at which the joiner reaches the issuer."""

    expires_in_s: float = 3600.0
    address: Annotated[str, msgspec.Meta(max_length=260)] = ""


class RevokeBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /invitations/revoke."""

    id: str


async def get_invitations(request: Request) -> Response:
    """List the invitations of all reachable nodes."""
    return json_response([_describe(*pair) for pair in await list_invitations(node_of(request).mesh)])


async def create(request: Request) -> Response:
    """Create an invitation. This response is the only copy of its token."""
    node, body = node_of(request), await parse_body(request, CreateBody, MAX_BODY_BYTES)
    if not has_own_key(node.config):
        raise InvalidInput("this mesh has no key of its own, so it cannot invite; found one with `meshnode up`")
    if not 0 < body.expires_in_s <= MAX_LIFETIME_S:
        raise InvalidInput("an invitation must expire within 30 days; give a shorter time")
    relay_address = node.health()["network"].get("relay", "")
    issuer, invitation, token = await create_invitation(node.mesh, body.expires_in_s, body.address, relay_address)
    return json_response({"token": token, "address": parse_token(token).address, **_describe(issuer, invitation)})


async def revoke(request: Request) -> Response:
    """Revoke an open invitation."""
    body = await parse_body(request, RevokeBody, MAX_BODY_BYTES)
    await revoke_invitation(node_of(request).mesh, body.id)
    return json_response({"revoked": body.id})


def _describe(issuer: Member, invitation: Invitation) -> dict[str, Any]:
    return {
        "id": invitation.id,
        "status": invitation.status,
        "issuer": issuer.name,
        "created_by": invitation.created_by,
        "expires": datetime.fromtimestamp(invitation.expires_at, UTC).isoformat(timespec="seconds"),
        "used_by": invitation.used_by or None,
    }


ROUTES = [
    AccessRoute("admin", "/invitations", get_invitations),
    Route("/invitations", create, methods=["POST"]),
    Route("/invitations/revoke", revoke, methods=["POST"]),
]
