"""The hashes by which a request finds its recorded response.

A row's digest is `exact + caller + masked`. Rows of release 7b1e5c0 have a hash of the raw body and `caller`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import TypeAlias

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.jobs.replay.own_values import OwnValue
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import INPUT_ONLY, Call

Mask: TypeAlias = Callable[[bytes], tuple[bytes, list[OwnValue]]]

CACHED = b"cache "  # starts the caller of a request whose response the client will cache
HASH_BYTES = 24
LEGACY_DIGEST_BYTES = HASH_BYTES + 8
#: Fields that affect billing, attribution or the vendor's prompt cache, and never the answer.
IGNORED_FIELDS = frozenset({
    "user", "safety_identifier", "metadata", "requestMetadata", "service_tier", "serviceTier", "performanceConfig",
    "prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "cache_control", "cache_prompt", "cache_salt",
    "keep_alive", "client_metadata",
})  # fmt: skip
#: Cache hints among the messages: Anthropic's, OpenAI's and Bedrock's. Quotes within a string are escaped.
_HINT = rb'(?:"cache_control":\{"type":"ephemeral"|"prompt_cache_breakpoint":\{"mode":"explicit")(?:,"ttl":"\w+")?\}'
_CACHE_HINTS = re.compile(rb',%b|%b,|,\{"cachePoint":\{"type":"default"(?:,"ttl":"\w+")?\}\}' % (_HINT, _HINT))
#: Claude Code's first system block, which has new ids each time, and Codex's labels on each input item.
_BILLING_BLOCK = re.compile(rb'(?<="text":"x-anthropic-billing-header:)(?: \w+=[\w.-]*;)+')
_BILLING_MARK = b"x-anthropic-billing-header:"
_ITEM_LABELS = ("id", "internal_chat_message_metadata_passthrough")
_REPEATABLE = re.compile(rb'"temperature":0(?:\.0)?[,}]|"(?:random_)?seed":\d')
_MODEL_HEADER = re.compile(r"model|deployment|provider|variant|adapter|guardrail|target|virtual-key|config|beta")
#: Headers for transport, credentials, tracing and the client's description. Any other may change the answer.
_NEUTRAL_HEADER = re.compile(
    r"^(?:accept|content-|host$|cache-control|x-amz-|x-stainless-|x-fern-|x-b3-|x-datadog-|helicone-|anthropic-version)"
    r"|auth|key|token|secret|signature|digest|cookie|nonce|trace|span|baggage|request|session|id$|date|time|retry"
    r"|sdk|client|agent|referer|title|organization|project|metadata"
)


class RequestKey:
    """Hashes of a request and of the part of the script that sent it; see `meshnode/jobs/startup`.

    exact: of the fields and headers that can change the answer. is_cached: the client caches the response, so it
    expects all such requests of this caller to get the same one. The other hashes are computed on demand.
    """

    def __init__(self, call: Call, caller: bytes, server: str, mask: Mask) -> None:
        """caller: its `x-meshnode-caller` header, or b"". server: see `Client`. mask: see `OwnValues.mask`."""
        self.call, self.server, self._mask, self._label = call, server, mask, caller
        self._target, self._body = f"{call.form} {call.model!r} {server!r} ", essential_body(call.body)
        if chosen := [pair for pair in call.headers.items() if _may_change_answer(pair[0])]:
            self._target += f"{sorted(chosen)!a} "
        self.exact = _hash(self._target, self._body)
        self.caller = blake2b(caller, digest_size=8).digest()
        self.is_cached = caller.startswith(CACHED)

    def at(self, server: str) -> RequestKey:
        """Return the key of the same request to another server."""
        return RequestKey(self.call, self._label, server, self._mask)

    @cached_property
    def raw(self) -> bytes:
        """The hash of the body as sent. Within an attempt, only requests that agree in it may share a response."""
        return _hash(self._target, self.call.body)

    @cached_property
    def _masking(self) -> tuple[bytes, list[OwnValue]]:
        body, values = self._mask(self._body)
        return _hash(self._target, body) if values else self.exact, values

    @property
    def masked(self) -> bytes:
        """The hash without the attempt's own values."""
        return self._masking[0]

    @property
    def values(self) -> list[OwnValue]:
        """The attempt's own values in the request."""
        return self._masking[1]

    @cached_property
    def legacy(self) -> list[bytes]:
        """The hashes under which release 7b1e5c0 may have recorded the request."""
        call, flags = self.call, () if self.server else (False, True)
        return [_hash(f"{call.form} {is_cached} {call.model!r} ", call.body) for is_cached in flags]

    @cached_property
    def labeled(self) -> list[bytes]:
        """The hashes under which releases up to c9ffd42 recorded a request with an agent's labels."""
        if b'"client_metadata"' not in self.call.body and _BILLING_MARK not in self.call.body:
            return []
        body = essential_body(self.call.body, with_labels=True)
        return [_hash(self._target, body)]

    @property
    def is_sample(self) -> bool:
        """Whether its sender may expect another response each time."""
        return not (self.is_cached or self.call.form in INPUT_ONLY or _REPEATABLE.search(self._body))

    @property
    def digest(self) -> bytes:
        """The row's digest."""
        return self.exact + self.caller + self.masked


def lookups_of(digest: bytes) -> set[bytes]:
    """Return each hash that finds a row, followed by the row's caller."""
    first, masked = digest[:LEGACY_DIGEST_BYTES], digest[LEGACY_DIGEST_BYTES:]
    return {first, masked + first[HASH_BYTES:]} if masked else {first}


def essential_body(body: bytes, *, with_labels: bool = False) -> bytes:
    """Return a request without the fields that cannot change its answer, and with uniform spacing and escapes.

    with_labels: keep the labels of coding agents, as releases up to c9ffd42 did.
    """
    ignored = IGNORED_FIELDS - {"client_metadata"} if with_labels else IGNORED_FIELDS
    try:
        request = msgspec.json.decode(body)
        if isinstance(request, dict):  # the order of nested keys, such as a schema's, does reach the model
            if "client_metadata" in request and isinstance(request.get("input"), list) and not with_labels:
                request["input"] = [_without_labels(item) for item in request["input"]]
            request = {name: request[name] for name in sorted(request.keys() - ignored)}
        body = encode(request)
    except UNDECODABLE:
        return body
    body = _BILLING_BLOCK.sub(b"", body) if _BILLING_MARK in body and not with_labels else body
    return _CACHE_HINTS.sub(b"", body) if b"cache" in body else body


def _without_labels(item: object) -> object:
    if not isinstance(item, dict) or item.keys() <= {"type", "id"}:  # a reference has only its id
        return item
    return {name: value for name, value in item.items() if name not in _ITEM_LABELS}


@lru_cache(256)
def _may_change_answer(header: str) -> bool:
    return bool(_MODEL_HEADER.search(header) or not _NEUTRAL_HEADER.search(header))


def _hash(target: str, body: bytes) -> bytes:
    return blake2b(target.encode() + body, digest_size=HASH_BYTES).digest()
