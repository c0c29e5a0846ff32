"""Model advertisements: the messages that describe each node's models and their health.

Offers are broadcast as user events (`meshnode.cluster.membership.user_events`), so nodes without model support relay
them too. `advertiser` sends them, and `peer_offers` receives them. API keys, addresses and upstream model names are
never advertised.
"""

from __future__ import annotations

import time
from base64 import b64encode
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from operator import attrgetter
from typing import Any, ClassVar, Literal, TypeAlias

import msgspec

from channels.transport import ChannelName
from meshnode.core.config.vendors import vendors_for
from meshnode.core.host.setup_advice import offer_models
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import UnknownMethod
from meshnode.mesh import Request
from meshnode.recovery import Reason

EVENT = "mesh.models"
EVENT_BYTES = 512
MAX_MODELS_LISTED = 20  # maximum number of models listed in an unknown-model error

#: ok: accepts requests. busy: rate-limited. failing: not responding. gone: no longer offered.
OfferState: TypeAlias = Literal["ok", "busy", "failing", "gone"]


class Offer(msgspec.Struct, array_like=True, frozen=True):
    """One node's advertisement of one model. `version` increases with each change.

    in_flight: running or queued requests. places: concurrency limit. first_token_ms, tokens_s: recent averages, 0 if
    unknown. answered, failed: request counts since the endpoint opened. hedge: slow requests may be hedged. usd_in,
    usd_out: dollars per million tokens, negative if unknown. chooses: this is a model group (`model_groups`).
    upstream: a `fingerprint` of the server and its model, for cache keys. timeout_s: the longest a response may take.
    servers, servers_failing: the counts in a `server_pool`.
    is_self_hosted: no vendor bills for it, and its node accepts Ollama's format. is_leaving: it is gone because its
    node is stopping.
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
    upstream: bytes = b""
    timeout_s: float = 0.0
    servers: int = 1
    servers_failing: int = 0
    is_self_hosted: bool = False
    is_leaving: bool = False


class NodeOffers(msgspec.Struct, array_like=True, frozen=True):
    """The known offers of one node."""

    node_id: str
    offers: list[Offer]


class GetOffers(Request[list[NodeOffers]], array_like=True, frozen=True):
    """Request for a member's own offers and those that it holds for `nodes`. None gives all.

    is_current: its own are those of this moment. The advertised ones lag behind a reload.
    """

    command: ClassVar[str] = "mesh.models.offered"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[NodeOffers]

    nodes: list[str] | None = None
    is_current: bool = False


class AnnounceOffers(Request[None], array_like=True, frozen=True):
    """Gives a member the caller's changed offers now, ahead of gossip."""

    command: ClassVar[str] = "mesh.models.announce"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = None

    offers: list[Offer]


#: Returns the fields of an offer that a digest covers: all but its version and load. Every release must compute the
#: same digest, so a field that is appended to `Offer` cannot be added here.
terms_of = attrgetter(
    "model",
    "state",
    "places",
    "hedge",
    "usd_in",
    "usd_out",
    "chooses",
    "upstream",
    "timeout_s",
    "servers",
    "servers_failing",
)


def digest_of(offers: Iterable[Offer]) -> str:
    """Return six characters that identify the terms of a node's offers."""
    return b64encode(blake2b(_encode(sorted(map(terms_of, offers))), digest_size=6).digest()).decode()[:6]


def fingerprint(*parts: str | bytes) -> bytes:
    """Return a short hash of the parts."""
    return blake2b(_encode(parts), digest_size=8).digest()


def upstream_fingerprint(api: str, base: str, model: str, rules: tuple[object, ...] = ()) -> bytes:
    """Return the `upstream` of an offer. rules: the settings with which its endpoint changes requests."""
    address = base.partition("?")[0].rstrip("/")  # the query may hold a secret
    return fingerprint(api, address, model, repr(rules)) if any(rules) else fingerprint(api, address, model)


def combined_upstream(offers: Iterable[Offer]) -> bytes:
    """Return a fingerprint of all upstream models behind these offers."""
    return fingerprint(*sorted({offer.upstream for offer in offers}))


def next_version(version: int) -> int:
    """Return a higher version, based on the clock so that it also increases across restarts."""
    return max(version + 1, time.time_ns() // 1000)


def no_such_model(model: str, offered: Iterable[str]) -> UnknownMethod:
    """Build the error for an unknown model, with the closest match and the available models."""
    names = sorted(offered)
    if not names:
        return UnknownMethod(
            f"no node offers a model {model!r}, nor any other; {offer_models(vendors_for(model)[0].name)}",
            reason=Reason.NO_SUCH_MODEL,
        )

    hint = did_you_mean(model, names, end=" ")
    more = (
        f", and {len(names) - MAX_MODELS_LISTED} more: `meshnode models` lists them"
        if len(names) > MAX_MODELS_LISTED
        else ""
    )
    return UnknownMethod(
        f"no node offers a model {model!r}; {hint}available: {', '.join(names[:MAX_MODELS_LISTED])}{more}",
        reason=Reason.NO_SUCH_MODEL,
    )


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Offer]).decode


def pack_offers(offers: Iterable[Offer]) -> Iterator[bytes]:
    """Pack the offers into as few event payloads as possible."""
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


def unpack_offers(payload: bytes) -> list[Offer]:
    """Decode an event payload. Raises one of `meshnode.core.decode_errors.UNDECODABLE`."""
    return _decode(payload)


def _array(count: int) -> bytes:
    """Return a MessagePack array header."""
    return bytes([0x90 | count]) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
