"""Which endpoint of the mesh a call goes to.

    where its conversation was before: that server still has the beginning in its prompt cache
    else the better of two at random, by places and time to the first token (power of two choices: Mitzenmacher 2001)
    but this host's own, if it is well, has a free place, and is hardly busier than that

At random, for all nodes decide at once and by news that is old: if each took the best, all would take the same. So two
hosts with a server each do twice the work for a client that knows only one of them.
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
CROWDED = 1.5  # calls a place; where more wait, a prompt cache is worth less than the wait


class Place(Protocol):
    """An endpoint that may be asked: of this node, or of another."""

    @property
    def node_id(self) -> str:
        """Whose it is."""
        ...

    @property
    def is_free(self) -> bool:
        """Whether it is well and has a free place."""
        ...

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Ask it."""
        ...

    def offer(self) -> Offer:
        """How it is, as far as is known here."""
        ...


class Routes:
    """Chooses among this node's own endpoint of a model, if it has one, and those of others, by node id."""

    def __init__(self, own: Callable[[str], Place | None], others: Callable[[str], Mapping[str, Place]]) -> None:
        self._own = own
        self._others = others
        self._conversations: OrderedDict[bytes, str] = OrderedDict()

    def choose(self, call: Call, failed: Collection[Place]) -> Place | None:
        """Whom to ask, but for those that have just failed; None if there is nobody else."""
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
        """Whether there are several to ask, and those who offer it want that."""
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
    """What tells a conversation from others, all up to its first question, and whether it goes on from an earlier call.

    None for a call that is no conversation.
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
    """What a call may expect there, in no unit.

    A slow server is busy for longer with each call, so its load tells already; its time to the first token counts only
    where that is so much worse than the best that nobody should wait for it while others are idle.
    """
    return _load(offer) * max(1.0, offer.first_token_ms / (SLOWER * fastest_ms + 1.0))
