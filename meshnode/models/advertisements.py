"""Which node offers which model, and how it is there: told by gossip, and by every answer that comes from a peer.

Each node shouts what it offers (`meshnode.cluster.membership.user_events`): nodes that know nothing of models pass it
on. What changed goes out at a limited rate, everything now and then; who joins asks one member for all that it knows. A
key, an address or the server's own name of a model is never told.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar, Literal, TypeAlias

import msgspec

from channels.transport import ChannelName
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import UnknownMethod
from meshnode.mesh import Request

EVENT = "mesh.models"
EVENT_BYTES = 512
NAMED = 20  # models, to who asks for one that there is not

#: ok: takes calls. busy: told to slow down. failing: it does not answer. gone: no longer offered.
OfferState: TypeAlias = Literal["ok", "busy", "failing", "gone"]


class Offer(msgspec.Struct, array_like=True, frozen=True):
    """One model at one node, as that tells it. `version` grows with each change.

    in_flight: calls that run or wait there, of `places` that may run at once. first_token_ms, tokens_s: of late; 0: not
    known. answered, failed: calls since the endpoint was opened. hedge: a slow call may be asked elsewhere as well.
    usd_in, usd_out: dollars for a million tokens; below 0: not known. chooses: it has others answer (`choosing`).
    """

    model: str
    version: int
    state: OfferState = "ok"
    places: int = 1
    in_flight: int = 0
    first_token_ms: float = 0.0
    tokens_s: float = 0.0
    answered: int = 0
    failed: int = 0
    hedge: bool = False
    usd_in: float = -1.0
    usd_out: float = -1.0
    chooses: bool = False


class Told(msgspec.Struct, array_like=True, frozen=True):
    """All that one member knows of one node's offers."""

    node_id: str
    offers: list[Offer]


class WhatIsOffered(Request[list[Told]], array_like=True, frozen=True):
    """All offers that a member knows of; for who has just joined."""

    command: ClassVar[str] = "mesh.models.offered"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[Told]


def next_version(version: int) -> int:
    """Above the last, and above those that a node of the same id has told before its restart."""
    return max(version + 1, time.time_ns() // 1000)


def no_such_model(model: str, offered: Iterable[str]) -> UnknownMethod:
    """What to raise for a model that nobody offers: with the nearest name, and what there is."""
    names = sorted(offered)
    if not names:
        return UnknownMethod(f"no node offers a model {model!r}, nor any other; start one with --model NAME=URL")

    hint = did_you_mean(model, names, end=" ")
    more = f", and {len(names) - NAMED} more: `meshnode models` lists them" if len(names) > NAMED else ""
    return UnknownMethod(f"no node offers a model {model!r}; {hint}there is: {', '.join(names[:NAMED])}{more}")


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Offer]).decode


def packed(offers: Iterable[Offer]) -> Iterator[bytes]:
    """The offers as payloads of events, as few as they fit in."""
    room, batch = EVENT_BYTES - 3, b""
    count = 0
    for offer in offers:
        one = _encode(offer)
        if batch and len(batch) + len(one) > room:
            yield _array(count) + batch
            batch, count = b"", 0
        batch += one
        count += 1
    if count:
        yield _array(count) + batch


def unpacked(payload: bytes) -> list[Offer]:
    """What a payload tells. Raises one of `meshnode.core.decode_errors.UNDECODABLE`."""
    return _decode(payload)


def _array(count: int) -> bytes:
    """The head of a MessagePack array."""
    return bytes([0x90 | count]) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
