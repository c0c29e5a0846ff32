"""Load balancing across a model's endpoints.

1. A conversation stays on its previous endpoint, which has its prefix in the prompt cache. A request that
   refers to a stored response goes to the endpoint that holds it, whatever its load.
2. Otherwise pick the better of two random endpoints by load and latency (power of two choices: Mitzenmacher 2001).
3. Prefer the local endpoint to that one if it is healthy, has a free slot and is barely busier.

The choice is random because nodes decide concurrently on stale data, and would otherwise all pick the same endpoint.
Two hosts thus give twice the throughput to a client that knows only one of them.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Mapping
from hashlib import blake2b
from typing import Protocol, TypeAlias

import msgspec

from channels.rng import chance
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.advertisements import Offer
from meshnode.models.request_types import Answer, Call
from meshnode.models.stored_responses import reference_of

MAX_CONVERSATIONS = 4096
SLOW_FACTOR = 4
LOCAL_PREFERENCE = 1.25
MAX_STICKY_LOAD = 1.5  # requests per slot above which queueing outweighs the prompt cache


class RoutableEndpoint(Protocol):
    """A local or remote endpoint that requests can be routed to."""

    @property
    def node_id(self) -> str:
        """The id of the endpoint's node."""
        ...

    @property
    def is_free(self) -> bool:
        """Whether the endpoint is healthy and has a free slot."""
        ...

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request to the endpoint."""
        ...

    async def holds(self, reference: str) -> bool:
        """Return whether the endpoint is known to have issued a Responses API id."""
        ...

    def offer(self) -> Offer:
        """Return the endpoint's last known health and load."""
        ...


class ModelLoadBalancer:
    """Chooses between a model's local and remote endpoints."""

    def __init__(
        self, local: Callable[[str], RoutableEndpoint | None], others: Callable[[str], Mapping[str, RoutableEndpoint]]
    ) -> None:
        self._local = local
        self._remote = others
        self._conversations: OrderedDict[bytes, str] = OrderedDict()

    def choose(
        self, call: Call, failed: Collection[RoutableEndpoint], holder: str | None = None
    ) -> RoutableEndpoint | None:
        """Return an endpoint that is not in `failed`, or None if there is none. holder: a node id to try first."""
        local, remote = self._local(call.model), self._remote(call.model)
        if holder is not None:
            first = local if local is not None and local.node_id == holder else remote.get(holder)
            if first is not None and first not in failed:
                return first
        if local is not None and not remote:
            return local if local not in failed else None
        offers = {endpoint: endpoint.offer() for endpoint in remote.values() if endpoint not in failed}
        if local is not None and local not in failed:
            offers[local] = local.offer()
        if len(offers) < 2:
            return next(iter(offers), None)
        healthy = [endpoint for endpoint, offer in offers.items() if offer.state == "ok"] or list(offers)
        key, is_follow_up = conversation_of(call)
        before = self._conversations.get(key) if key is not None and is_follow_up else None
        for endpoint in healthy:
            if endpoint.node_id == before and _load(offers[endpoint]) < MAX_STICKY_LOAD:
                return endpoint
        fastest_ms = min(offers[endpoint].first_token_ms for endpoint in healthy)
        chosen = min(
            chance.sample(healthy, min(2, len(healthy))), key=lambda endpoint: _wait(offers[endpoint], fastest_ms)
        )
        if (
            local in healthy
            and local is not None
            and local.is_free
            and _load(offers[local]) <= LOCAL_PREFERENCE * _load(offers[chosen])
        ):
            chosen = local
        if key is not None:
            self._remember(key, chosen.node_id)
        return chosen

    async def find_holder(self, call: Call) -> str | None:
        """Return the id of the node that stores the response a request refers to, if known and there is a choice."""
        local, remote = self._local(call.model), self._remote(call.model)
        if len(remote) + (local is not None) < 2 or (reference := reference_of(call)) is None:
            return None
        if local is not None and await local.holds(reference):
            return local.node_id

        async def query(endpoint: RoutableEndpoint) -> str | None:
            return endpoint.node_id if await endpoint.holds(reference) else None

        queries = [asyncio.create_task(query(endpoint)) for endpoint in remote.values()]
        try:
            for result in asyncio.as_completed(queries):
                if (node_id := await result) is not None:
                    return node_id
            return None
        finally:
            for task in queries:
                task.cancel()

    def may_hedge(self, model: str) -> bool:
        """Return whether a remote endpoint of the model enables hedging."""
        remote = self._remote(model)
        return bool(remote) and any(endpoint.offer().hedge for endpoint in remote.values())

    def _remember(self, key: bytes, node_id: str) -> None:
        self._conversations[key] = node_id
        self._conversations.move_to_end(key)
        if len(self._conversations) > MAX_CONVERSATIONS:
            self._conversations.popitem(last=False)


class _Message(msgspec.Struct):
    role: str = ""


class _Body(msgspec.Struct):
    messages: list[msgspec.Raw] = []


_body = msgspec.json.Decoder(_Body).decode
_message = msgspec.json.Decoder(_Message).decode
Conversation: TypeAlias = tuple[bytes | None, bool]


def conversation_of(call: Call) -> Conversation:
    """Return a conversation's key and whether the request continues an earlier one.

    The key hashes all messages through the first user message. It is None if the request is not a conversation.
    """
    if call.form not in ("chat", "messages"):
        return None, False
    digest = blake2b(call.model.encode(), digest_size=16)
    try:
        messages = _body(call.body).messages
        for at, message in enumerate(messages):
            digest.update(bytes(message))
            if _message(message).role == "user":
                return digest.digest(), at + 1 < len(messages)
    except UNDECODABLE:
        pass
    return None, False


def _load(offer: Offer) -> float:
    return (offer.in_flight + 1) / offer.places


def _wait(offer: Offer, fastest_ms: float) -> float:
    """Return a unitless score for the expected wait.

    Load already reflects a slow server, whose requests last longer. Time to first token only counts when it is so much
    worse than the best that the server should be avoided while others are idle.
    """
    return _load(offer) * max(1.0, offer.first_token_ms / (SLOW_FACTOR * fastest_ms + 1.0))
