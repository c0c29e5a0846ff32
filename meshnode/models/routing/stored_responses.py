"""Tracks which endpoint stores a Responses API object, so that requests that refer to it are routed there.

Each endpoint remembers the ids it has issued, and any node can query it. If no endpoint remembers an id, as after a
restart, the request is tried on each until one accepts it. Ids reach the client unchanged.

Other endpoints may accept an id because they use the same vendor account. An endpoint remembers its last 32,768 ids. A
retrieval or a cancellation names no model, so up to 32 models are searched for it.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar
from urllib.parse import quote

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, MeshError
from meshnode.mesh import Request
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.stream import EventFilter

MAX_IDS = 32_768  # per endpoint
_RESPONSE_ID = re.compile(r"\w[\w=.:-]{0,2047}", re.ASCII)  # cannot name another path
_ID = re.compile(rb'"id":\s*"([^"\\]+)"')  # quotes in generated text are escaped, so they do not match


class HoldsResponse(Request[bool], array_like=True, frozen=True):
    """Query whether a peer's endpoint issued a response, item or conversation id."""

    command: ClassVar[str] = "mesh.models.holds"
    reply: ClassVar[Any] = bool

    model: str
    id: str


class StoredResponseRequest(msgspec.Struct, frozen=True):
    """The body of a "stored_response" call, which fetches or cancels a response. query: as the client sent it."""

    id: str
    cancel: bool = False
    query: str = ""

    @classmethod
    def of(cls, call: Call) -> StoredResponseRequest:
        """Decode a call's body. Raises InvalidInput."""
        try:
            request = msgspec.json.decode(call.body, type=cls)
        except UNDECODABLE as error:
            raise InvalidInput(f"not a request for a stored response: {error}") from None
        if not _RESPONSE_ID.fullmatch(request.id):
            raise InvalidInput("this is not a response id; use the `id` of a response")
        return request

    @property
    def path(self) -> str:
        """The upstream path under /v1."""
        query = f"?{quote(self.query, safe='=&%+')}" if self.query else ""
        return f"responses/{self.id}{'/cancel' if self.cancel else ''}{query}"


class _Item(msgspec.Struct):
    type: str | None = None
    id: str | None = None
    role: str | None = None


class _References(msgspec.Struct):
    previous_response_id: str | None = None
    conversation: str | _Item | None = None
    input: str | list[_Item] | None = None


_decode_references = msgspec.json.Decoder(_References).decode


def reference_of(call: Call) -> str | None:
    """Return the id of the server-side state that a request depends on, if any."""
    if call.form != "responses":
        return StoredResponseRequest.of(call).id if call.form == "stored_response" else None
    try:
        request = _decode_references(call.body)
    except UNDECODABLE:
        return None
    if reference := request.previous_response_id or request.conversation:
        return reference if isinstance(reference, str) else reference.id
    if not isinstance(request.input, list):
        return None
    for item in reversed(request.input):
        if item.id and item.role is None and item.type in (None, "item_reference", "reasoning"):
            return item.id
    return None


def may_be_stored_elsewhere(call: Call, outcome: Answer | MeshError) -> bool:
    """Return whether a rejection may only mean that this endpoint lacks the state that the request refers to."""
    is_rejected = outcome.status in (400, 404) if isinstance(outcome, Answer) else outcome.code == InvalidInput.code
    return is_rejected and reference_of(call) is not None


class IssuedIds:
    """The most recent ids in an endpoint's responses, each with the model that issued it."""

    def __init__(self) -> None:
        self._models: OrderedDict[int, str] = OrderedDict()  # by hash, since ids may be long

    def issuer(self, reference: str) -> str | None:
        """Return the model that issued an id, if it is remembered."""
        return self._models.get(hash(reference.encode()))

    def track(self, response: Answer, model: str) -> None:
        """Record the ids in a response before the client sees them."""
        if response.body is None:
            response.chunks.add(EventObserver(partial(self._record, model)))
        elif response.status < 300:
            self._record(model, response.body)

    def _record(self, model: str, data: bytes) -> None:
        for key in map(hash, _ID.findall(data)):
            self._models[key] = model
            self._models.move_to_end(key)
            if len(self._models) > MAX_IDS:
                self._models.popitem(last=False)


class EventObserver(EventFilter):
    """Shows each event of a stream to `observe` before the client receives it."""

    def __init__(self, observe: Callable[[bytes], None]) -> None:
        self._observe = observe

    def feed(self, event: bytes, output: list[bytes]) -> None:
        """Observe and forward an event."""
        self._observe(event)
        output.append(event)
