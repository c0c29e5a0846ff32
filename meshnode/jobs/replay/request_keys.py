"""The hashes by which a request finds its recorded response.

A row's digest is `exact + caller + masked`. Rows of release 7b1e5c0 have a hash of the raw body and `caller`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.jobs.replay.own_values import OwnValue, OwnValues
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Call

CACHED = b"cache "  # starts the caller of a request whose response the client will cache
HASH_BYTES = 24
LEGACY_DIGEST_BYTES = HASH_BYTES + 8
#: Fields that affect billing, attribution or the vendor's prompt cache, and never the answer.
IGNORED_FIELDS = frozenset({
    "user", "safety_identifier", "metadata", "requestMetadata", "service_tier", "serviceTier", "performanceConfig",
    "prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "cache_control", "cache_prompt", "cache_salt",
    "keep_alive",
})  # fmt: skip
#: Cache hints among the messages: Anthropic's, OpenAI's and Bedrock's. Quotes within a string are escaped.
_HINT = rb'(?:"cache_control":\{"type":"ephemeral"|"prompt_cache_breakpoint":\{"mode":"explicit")(?:,"ttl":"\w+")?\}'
_CACHE_HINTS = re.compile(rb',%b|%b,|,\{"cachePoint":\{"type":"default"(?:,"ttl":"\w+")?\}\}' % (_HINT, _HINT))


class RequestKey(NamedTuple):
    """Hashes of a request and of the part of the script that sent it; see `meshnode/jobs/startup`.

    raw: of the body as sent. Only requests that agree in it share a response within an attempt. exact: of the fields
    that can change the answer. masked: of those without the attempt's own `values`. is_cached: the client caches the
    response, so it expects all requests with this key to get the same one.
    """

    raw: bytes
    exact: bytes
    masked: bytes
    caller: bytes
    is_cached: bool
    values: Sequence[OwnValue]

    @classmethod
    def of(cls, call: Call, caller: bytes, server: str, own_values: OwnValues) -> RequestKey:
        """Return the key of a request. caller: its `x-meshnode-caller` header, or b"". server: see `Client`."""
        target, body = f"{call.form} {call.model!r} {server!r} ", essential_body(call.body)
        exact, (masked, values) = _hash(target, body), own_values.mask(body)
        label, is_cached = blake2b(caller, digest_size=8).digest(), caller.startswith(CACHED)
        return cls(
            _hash(target, call.body), exact, _hash(target, masked) if values else exact, label, is_cached, values
        )

    @property
    def digest(self) -> bytes:
        """The row's digest."""
        return self.exact + self.caller + self.masked


def lookups_of(digest: bytes) -> set[bytes]:
    """Return each hash that finds a row, followed by the row's caller."""
    first, masked = digest[:LEGACY_DIGEST_BYTES], digest[LEGACY_DIGEST_BYTES:]
    return {first, masked + first[HASH_BYTES:]} if masked else {first}


def legacy_hashes(call: Call) -> list[bytes]:
    """Return the hashes under which release 7b1e5c0 may have recorded a request."""
    return [_hash(f"{call.form} {is_cached} {call.model!r} ", call.body) for is_cached in (False, True)]


def essential_body(body: bytes) -> bytes:
    """Return a request without the fields that cannot change its answer, and with uniform spacing and escapes."""
    try:
        request = msgspec.json.decode(body)
        if isinstance(request, dict):  # the order of nested keys, such as a schema's, does reach the model
            request = {name: request[name] for name in sorted(request.keys() - IGNORED_FIELDS)}
        body = encode(request)
    except UNDECODABLE:
        return body
    return _CACHE_HINTS.sub(b"", body) if b'"cache' in body or b'"prompt_cache_' in body else body


def _hash(target: str, body: bytes) -> bytes:
    return blake2b(target.encode() + body, digest_size=HASH_BYTES).digest()
