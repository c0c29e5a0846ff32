"""Management of the gateway's API keys over HTTP. Every route needs the node token."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime
from typing import Any, Literal, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from consensus.machines.api_keys import AddKey, ApiKey, Command, RevokeKey
from meshnode.core.audit import audit
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, OutcomeUnknown
from meshnode.recovery import Reason
from meshnode.server.access_rules import AccessRoute
from meshnode.server.gateway.api_key import new_key
from meshnode.server.gateway.authentication import new_personal_key
from meshnode.server.gateway.key_scope import models_of, programs_of, scope_of
from meshnode.server.node_protocol import ServedNode
from meshnode.server.persistence_warning import persistence_warning
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response

MAX_BODY_BYTES = 32 * 1024

T = TypeVar("T")


class AddKeyBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /models/keys."""

    name: str
    expires_in_s: float | None = None
    models: tuple[str, ...] = ()
    read: bool = False
    programs: tuple[str, ...] = ()


class RevokeKeyBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /models/keys/revoke."""

    name: str


class SharedKeyBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /models/keys/shared."""

    op: Literal["rotate", "off"]


class ApiKeyRoutes:
    """Handlers for /models/keys."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            AccessRoute("admin", "/models/keys", self.listed),
            Route("/models/keys", self.add, methods=["POST"]),
            Route("/models/keys/revoke", self.revoke, methods=["POST"]),
            Route("/models/keys/shared", self.change_shared, methods=["POST"]),
        ]

    async def listed(self, _: Request) -> Response:
        """List the personal keys, without their hashes."""
        state = self._node.mesh.state
        await state.freshness.require_known()
        keys = sorted(state.machine.api_keys, key=lambda key: key.user.lower())
        return json_response(await asyncio.to_thread(lambda: [_describe(key) for key in keys]))

    async def add(self, request: Request) -> Response:
        """Create a personal key. This response is the only copy of it."""
        body = await _read(request, AddKeyBody)
        secret, digest = new_personal_key()
        now = time.time()
        expires_at = None if body.expires_in_s is None else now + body.expires_in_s
        key = ApiKey(body.name, digest, now, expires_at, scope_of(body.models, body.programs), body.read)
        added = await self._commit("key.add", body.name, AddKey(key))
        return json_response({"key": secret, **added, **persistence_warning(self._node, "this key is lost")})

    async def revoke(self, request: Request) -> Response:
        """Revoke a personal key on all nodes."""
        name = (await _read(request, RevokeKeyBody)).name
        return json_response(await self._commit("key.revoke", name, RevokeKey(name)))

    async def change_shared(self, request: Request) -> Response:
        """Rotate this node's shared key, or switch it off."""
        key = new_key() if (await _read(request, SharedKeyBody)).op == "rotate" else None
        shared = self._node.shared_key
        assert shared is not None, "a node that serves HTTP must have a gateway"
        shared.replace(key)
        return json_response({"key": key, "file": str(shared.file)})

    async def _commit(self, action: str, user: str, command: Command) -> dict[str, Any]:
        state = self._node.mesh.state
        try:
            key = await state.propose(command)
        except OutcomeUnknown:
            audit(action, target=user, outcome="unknown")
            raise
        except InvalidInput as error:
            if error.reason != Reason.NEEDS_UPGRADE:
                raise
            raise InvalidInput(
                "personal keys are available once all nodes are upgraded; see `meshnode members --releases`"
            ) from None
        assert isinstance(key, ApiKey), "a key command must return the key's record"
        described = _describe(key)
        recorded = ("expires", "models", "programs", "read")
        audit(action, target=key.user, **{name: value for name, value in described.items() if name in recorded})
        return described


async def _read(request: Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await read_body(request, MAX_BODY_BYTES), type=kind)
    except UNDECODABLE as error:
        raise InvalidInput(f"body: {error}") from None


def _describe(key: ApiKey) -> dict[str, Any]:
    return {
        "name": key.user,
        "created": _timestamp(key.created_at),
        "expires": None if key.expires_at is None else _timestamp(key.expires_at),
        "expired": key.is_expired(time.time()),
        "models": models_of(key) if key.models else None,
        **({"programs": programs} if (programs := programs_of(key)) else {}),
        "read": key.can_read,
    }


def _timestamp(unix_time: float) -> str:
    return datetime.fromtimestamp(unix_time, UTC).isoformat(timespec="seconds")
