"""Single flight and caching: identical requests share one upstream request and its cached response.

This applies only to embeddings, reranking, temperature 0, or when the caller opts in (`Call.reuse`); at other
temperatures callers expect independent samples. The key hashes the upstream model and the whole request, because
unknown fields may affect the response. Only complete successes are cached.

Callers share the cache, but not requests in flight: one caller's request may be queued or rejected by its own limits.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Any, Protocol

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, MeshTimeout
from meshnode.models.middleware.fair_queue import flow_of
from meshnode.models.middleware.stream_fanout import Fanout, SharedCost
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.responses.status import is_complete_body, stream_status
from meshnode.programs.tasks.model_requests import following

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
    endpoint: str
    stored_at: float  # Unix time


class _Sampling(msgspec.Struct):
    temperature: float | None = None
    # These make a Responses request change state on the server.
    background: bool | None = None
    conversation: Any = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_CachedResponse).decode
_sampling = msgspec.json.Decoder(_Sampling).decode


def is_repeatable(call: Call) -> bool:
    """Return whether the response to an identical request may be reused."""
    if call.reuse is not None:
        return call.reuse
    if call.form in ("embeddings", "rerank"):
        return True
    try:
        if "temperature" not in call.fields:
            return False
        request = _sampling(call.options)
    except (*UNDECODABLE, InvalidInput):
        return False
    return request.temperature == 0 and not request.background and not request.conversation


def key_of(call: Call, upstream: bytes) -> bytes:
    """Return a 32-byte hash of everything that can affect the response."""
    digest = blake2b(digest_size=32, person=b"meshnode.models")
    kind = f"{call.form} {call.stream}".encode()
    if call.form == "responses":  # a stored response belongs to one user
        kind += repr(call.origin.user).encode()
    body = call.original_body or call.body
    for part in (call.model.encode(), upstream, kind, body, _encode(sorted(call.headers.items()))):
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.digest()


def _directives(cache_control: str) -> dict[str, str]:
    """Parse a Cache-Control header."""
    if not cache_control:
        return {}
    parts = (part.partition("=") for part in cache_control.lower().split(","))
    return {name.strip(): value.strip(' "') for name, _, value in parts}


def _max_age_s(directives: Mapping[str, str]) -> float:
    """Return the age up to which the client accepts a cached response; 0 if it accepts none."""
    if "no-cache" in directives:
        return 0.0
    if (max_age := directives.get("max-age")) is None:
        return math.inf
    return float(max_age) if max_age.isdecimal() else 0.0


async def _look_up(cache: Cache, key: bytes, max_age_s: float) -> Answer | None:
    if not max_age_s or (cached := await cache.get(key)) is None:
        return None
    try:
        found = _decode(cached)
    except UNDECODABLE:
        return None  # cached by another version
    age_s = max(0.0, time.time() - found.stored_at)
    if age_s > max_age_s:
        return None
    if found.usage is not None and found.usage.money:
        found.usage.money = 0
    headers = {**found.headers, FROM_CACHE: "hit", "age": str(int(age_s))}
    return Answer(200, found.body, headers=headers, usage=found.usage, endpoint=found.endpoint)


class _Flight:
    """An in-flight request and its waiter count. The last waiter to leave cancels it."""

    __slots__ = ("cost", "mark", "task", "waiting")

    def __init__(self, task: asyncio.Task[Answer | Fanout], mark: str) -> None:
        self.task = task
        self.mark = mark  # of the task that sent it
        self.waiting = 0
        self.cost = SharedCost()


def with_sharing(
    backend: Backend, cache: Cache | None = None, upstream_of: Callable[[str], bytes] = lambda _: b""
) -> Backend:
    """Wrap a backend to deduplicate identical requests and serve them from the cache.

    upstream_of: returns a fingerprint of the upstream models that currently serve a model name.
    """
    flights: dict[bytes, _Flight] = {}

    def store(call: Call, key: bytes, response: Answer, body: bytes, *, is_stream: bool) -> None:
        if cache is None or response.status != 200 or is_stream != call.stream:
            return
        if "no-store" in _directives(response.headers.get("cache-control", "")):
            return
        is_complete = stream_status(body).is_complete if is_stream else is_complete_body(body)
        if is_complete and key == key_of(call, upstream_of(call.model)):  # the model may have been replaced meanwhile
            headers = {name: value for name, value in response.headers.items() if "ratelimit" not in name}
            cache.put(key, _encode(_CachedResponse(body, headers, response.usage, response.endpoint, time.time())))

    async def fetch(call: Call, key: bytes, flight_key: bytes) -> Answer | Fanout:
        directives = _directives(call.cache_control)
        if cache is not None and (hit := await _look_up(cache, key, _max_age_s(directives))) is not None:
            return hit
        answer = await send(call)
        if cache is not None:
            answer.headers = {**answer.headers, FROM_CACHE: "miss"}
        if answer.body is not None:
            store(call, key, answer, answer.body, is_stream=False)
            return answer

        def on_done(body: bytes | None, _: Usage | None) -> None:
            flights.pop(flight_key, None)
            if body is not None:
                store(call, key, answer, body, is_stream=True)

        return Fanout(answer, on_done)

    def send(call: Call) -> Awaitable[Answer]:
        if "only-if-cached" in _directives(call.cache_control):
            raise MeshTimeout("the response is not cached; remove only-if-cached from Cache-Control to request it")
        return backend(call)

    def on_response(key: bytes, task: asyncio.Task[Answer | Fanout]) -> None:
        if task.cancelled() or task.exception() is not None or isinstance(task.result(), Answer):
            flights.pop(key, None)  # a stream stays registered until it ends

    def request(call: Call) -> Awaitable[Answer]:
        is_shared = is_repeatable(call) and "no-store" not in _directives(call.cache_control)
        return answer_shared(call) if is_shared else send(call)

    async def answer_shared(call: Call) -> Answer:
        directives = _directives(call.cache_control)
        cache_key = key_of(call, upstream_of(call.model))
        # A request that demands a fresh response joins no other.
        key = (
            cache_key
            + _encode((flow_of(call), call.has_fallback))
            + (call.cache_control.encode() if _max_age_s(directives) else os.urandom(16))
        )
        flight = flights.get(key)
        if flight is None:
            task = asyncio.get_running_loop().create_task(fetch(call, cache_key, key))
            flight = flights[key] = _Flight(task, call.origin.mark)
            task.add_done_callback(partial(on_response, key))
        flight.waiting += 1
        try:
            with following(flight.mark, call.origin.mark):
                shared = await asyncio.shield(flight.task)
        except asyncio.CancelledError:
            if flight.waiting == 1:
                flights.pop(key, None)  # later callers start a new request
                flight.task.cancel()
            raise
        finally:
            flight.waiting -= 1
        if isinstance(shared, Fanout):
            if not shared.is_abandoned:
                return shared.reader()
            if flights.get(key) is flight:
                del flights[key]
            return await answer_shared(call)
        # Give each waiter a copy, because it may change the headers.
        usage = flight.cost.share(shared.usage)
        own = Answer(shared.status, shared.body, headers=shared.headers, usage=usage, endpoint=shared.endpoint)
        if not call.stream or own.headers.get(FROM_CACHE) != "hit":
            return own
        return Answer(own.status, chunks=own.chunks, headers=own.headers, endpoint=own.endpoint)

    return request
