"""Keeps each user's stored Responses API objects private.

A provider sees one account, so it would let any user continue another's conversation. Each gateway remembers the user
of the ids that it has relayed, and queries its peers about other ids. An id that no node remembers is allowed, so that
conversations survive restarts; it is then protected only by being secret.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from typing import Any, ClassVar

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.sse import data_of
from meshnode.errors import InvalidInput
from meshnode.gateway.app import Models, Offer
from meshnode.gateway.authentication import CredentialError
from meshnode.mesh import Caller, Mesh, Request
from meshnode.models.request_types import Answer, Call
from meshnode.models.routing.stored_responses import EventObserver, StoredResponseRequest

MAX_IDS = 100_000
MAX_ID_LENGTH = 2048
MAX_REFERENCE_BYTES = 256 * 1024
QUERY_TIMEOUT_S = 2.0


class HasOtherOwner(Request[bool], array_like=True, frozen=True):
    """Query whether a peer relayed one of the ids to a different user."""

    command: ClassVar[str] = "mesh.models.other_owner"
    reply: ClassVar[Any] = bool

    user: str
    ids: list[str]


class _Stored(msgspec.Struct):
    """The server-assigned ids in a response or stream event. Ids in echoed fields, such as metadata, do not count."""

    id: str | None = None
    output: list[_Stored] | None = None
    response: _Stored | None = None
    item: _Stored | None = None

    def ids(self) -> list[str]:
        parts = [part for part in (self.response, self.item, *(self.output or ())) if part is not None]
        return [*([self.id] if self.id else []), *(one for part in parts for one in part.ids())]


_decode_stored = msgspec.json.Decoder(_Stored).decode


class ResponseOwners:
    """Wraps a node's models for its gateway. Responses to clients without a user name have no owner."""

    def __init__(self, models: Models, mesh: Mesh) -> None:
        self._models = models
        self._mesh = mesh
        self._users: OrderedDict[int, str] = OrderedDict()  # by the id's hash, since ids may be long
        mesh.serve(HasOtherOwner, self._on_query)

    def offers(self) -> Iterable[tuple[str, Offer]]:
        """Return (node id, offer) for every endpoint."""
        return self._models.offers()

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Send a request, unless it refers to another user's response."""
        return self._send_checked(call) if call.form in ("responses", "stored_response") else self._models.ask(call)

    async def _send_checked(self, call: Call) -> Answer:
        user, ids = call.origin.user, _references(call)
        if self._has_other_owner(user, ids) or await self._query_peers(user, ids):
            raise CredentialError(
                "forbidden",
                "this stored response belongs to another user; start a new conversation",
                f"user:{user}" if user else "shared-key",
            )
        response = await self._models.ask(call)
        if call.form == "stored_response":  # fetching it does not make a user its owner
            return response

        def observe(event: bytes) -> None:
            if b'"id"' in event:
                self._record(user, data_of(event))

        if response.body is None:
            response.chunks.add(EventObserver(observe))
        elif response.status < 300:
            self._record(user, response.body)
        return response

    def _record(self, user: str, payload: bytes) -> None:
        with suppress(*UNDECODABLE):
            for one in _decode_stored(payload).ids():
                self._users[hash(one)] = user.lower()
                if len(self._users) > MAX_IDS:
                    self._users.popitem(last=False)

    def _has_other_owner(self, user: str, ids: list[str]) -> bool:
        return any(self._users.get(hash(one), "") not in ("", user.lower()) for one in ids)

    async def _on_query(self, query: HasOtherOwner, _: Caller) -> bool:
        return self._has_other_owner(query.user, query.ids)

    async def _query_peers(self, user: str, ids: list[str]) -> bool:
        unknown = [one for one in ids if hash(one) not in self._users]
        if not unknown:
            return False
        query = HasOtherOwner(user, unknown)
        responses = await request_all(self._mesh, alive_peers(self._mesh), query, timeout_s=QUERY_TIMEOUT_S)
        return any(responses.replies.values())


def _references(call: Call) -> list[str]:
    """Return every stored id that a request names. Parses leniently, so that an odd field cannot hide one."""
    if call.form == "stored_response":
        return [StoredResponseRequest.of(call).id]
    try:
        request = json.loads(call.body)
    except ValueError, RecursionError:
        raise InvalidInput("the body is not valid JSON") from None
    items = request["input"] if isinstance(request.get("input"), list) else []
    named = [request.get("previous_response_id"), *(item.get("id") for item in items if isinstance(item, dict))]
    ids = [one for one in named if isinstance(one, str) and one.isascii() and 0 < len(one) <= MAX_ID_LENGTH]
    if sum(map(len, ids)) > MAX_REFERENCE_BYTES:  # peers could not be queried
        raise InvalidInput("the input has too many item ids; omit them or use previous_response_id")
    return ids
