"""Load balancing across a model's endpoints.

1. A conversation stays on its previous endpoint, which has its prefix in the prompt cache.
2. Otherwise pick the better of two random endpoints by load and latency (power of two choices: Mitzenmacher 2001).
3. Prefer the local endpoint to that one if it is healthy, has a free slot and is barely busier.

The choice is random because nodes decide concurrently on stale data, and would otherwise all pick the same endpoint.
Two hosts thus give twice the throughput to a client that knows only one of them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Mapping
from hashlib import blake2b
from typing import Protocol, TypeAlias

import msgspec

from channels.rng import chance
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.advertisements import Offer
from meshnode.models.request_types import Answer, Call

MAX_CONVERSATIONS = 4096
SLOWER = 4
OWN = 1.25
CROWDED = 1.5  # requests per slot above which queueing outweighs the prompt cache


class Place(Protocol):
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

    def offer(self) -> Offer:
        """Return the endpoint's last known health and load."""
        ...


class Routes:
    """Chooses between a model's local and remote endpoints."""

    def __init__(self, own: Callable[[str], Place | None], others: Callable[[str], Mapping[str, Place]]) -> None:
        self._own = own
        self._others = others
        self._conversations: OrderedDict[bytes, str] = OrderedDict()

    def choose(self, call: Call, failed: Collection[Place]) -> Place | None:
        """Return an endpoint that is not in `failed`, or None if there is none."""
        own, others = self._own(call.model), self._others(call.model)
        if own is not None and not others:
            return own if own not in failed else None
        offers = {place: place.offer() for place in others.values() if place not in failed}
        if own is not None and own not in failed:
            offers[own] = own.offer()
        if len(offers) < 2:
            return next(iter(offers), None)
        well = [place for place, offer in offers.items() if offer.state == "ok"] or list(offers)
        key, goes_on = conversation_of(call)
        before = self._conversations.get(key) if key is not None and goes_on else None
        for place in well:
            if place.node_id == before and _load(offers[place]) < CROWDED:
                return place
        fastest_ms = min(offers[place].first_token_ms for place in well)
        chosen = min(chance.sample(well, min(2, len(well))), key=lambda place: _wait(offers[place], fastest_ms))
        if own in well and own is not None and own.is_free and _load(offers[own]) <= OWN * _load(offers[chosen]):
            chosen = own
        if key is not None:
            self._remember(key, chosen.node_id)
        return chosen

    def may_hedge(self, model: str) -> bool:
        """Return whether a remote endpoint of the model enables hedging."""
        others = self._others(model)
        return bool(others) and any(place.offer().hedge for place in others.values())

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
    return _load(offer) * max(1.0, offer.first_token_ms / (SLOWER * fastest_ms + 1.0))
