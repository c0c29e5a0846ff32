"""Single flight and caching: identical requests share one upstream request and its cached response.

This applies only to embeddings, to temperature 0, or when the caller opts in (`Call.reuse`); at other temperatures
callers expect independent samples. The key hashes the whole request, because unknown fields may affect the response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Protocol

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.middleware.stream_fanout import Fanout
from meshnode.models.request_types import Answer, Backend, Call, Usage

FROM_CACHE = "x-meshnode-cache"


class Cache(Protocol):
    """A response cache, such as `meshnode.models.cache.service.LmCache`."""

    def get(self, key: bytes) -> Awaitable[bytes | None]:
        """Return the value for a 32-byte key, or None on a miss or timeout."""
        ...

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value, unless it is too large."""
        ...


class _CachedResponse(msgspec.Struct, array_like=True):
    body: bytes
    headers: dict[str, str]
    usage: Usage | None


class _Sampling(msgspec.Struct):
    temperature: float | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_CachedResponse).decode
_sampling = msgspec.json.Decoder(_Sampling).decode


def is_repeatable(call: Call) -> bool:
    """Return whether the response to an identical request may be reused."""
    if call.reuse is not None:
        return call.reuse
    if call.form == "embeddings":
        return True
    try:
        return b'"temperature"' in call.body and _sampling(call.body).temperature == 0
    except UNDECODABLE:
        return False


def key_of(call: Call) -> bytes:
    """Return a 32-byte hash of everything that can affect the response."""
    digest = blake2b(digest_size=32, person=b"meshnode.models")
    kind = f"{call.form} {call.stream}".encode()
    for part in (call.model.encode(), kind, call.body, _encode(sorted(call.headers.items()))):
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.digest()


class _Flight:
    """An in-flight request and its waiter count. The last waiter to leave cancels it."""

    __slots__ = ("task", "waiting")

    def __init__(self, task: asyncio.Task[Answer | Fanout]) -> None:
        self.task = task
        self.waiting = 0


def with_sharing(backend: Backend, cache: Cache | None = None) -> Backend:
    """Wrap a backend to deduplicate identical requests and serve them from the cache."""
    flights: dict[bytes, _Flight] = {}

    def store(key: bytes, headers: Mapping[str, str], body: bytes, usage: Usage | None) -> None:
        if cache is not None:
            cache.put(key, _encode(_CachedResponse(body, dict(headers), usage)))

    async def fetch(call: Call, key: bytes) -> Answer | Fanout:
        if cache is not None and (cached := await cache.get(key)) is not None:
            try:
                found = _decode(cached)
            except UNDECODABLE:
                pass  # cached by another version
            else:
                return Answer(200, found.body, headers={**found.headers, FROM_CACHE: "hit"}, usage=found.usage)
        answer = await backend(call)
        if answer.body is not None:
            if answer.status == 200:
                store(key, answer.headers, answer.body, answer.usage)
            return answer

        def on_done(body: bytes | None, usage: Usage | None) -> None:
            flights.pop(key, None)
            if body is not None:
                store(key, answer.headers, body, usage)

        return Fanout(answer, on_done)

    def on_response(key: bytes, task: asyncio.Task[Answer | Fanout]) -> None:
        if task.cancelled() or task.exception() is not None or isinstance(task.result(), Answer):
            flights.pop(key, None)  # a stream stays registered until it ends

    async def answer_shared(call: Call) -> Answer:
        if not is_repeatable(call):
            return await backend(call)
        key = key_of(call)
        flight = flights.get(key)
        if flight is None:
            task = asyncio.get_running_loop().create_task(fetch(call, key))
            flight = flights[key] = _Flight(task)
            task.add_done_callback(partial(on_response, key))
        flight.waiting += 1
        try:
            shared = await asyncio.shield(flight.task)
        except asyncio.CancelledError:
            if flight.waiting == 1:
                flights.pop(key, None)  # later callers start a new request
                flight.task.cancel()
            raise
        finally:
            flight.waiting -= 1
        if isinstance(shared, Fanout):
            return shared.reader()
        # Give each waiter a copy, because it may change the headers.
        own = Answer(shared.status, shared.body, headers=shared.headers, usage=shared.usage, endpoint=shared.endpoint)
        if not call.stream or own.status != 200:
            return own
        return Answer(own.status, chunks=own.chunks, headers=own.headers, endpoint=own.endpoint)

    return answer_shared
