"""Equal calls are one call while it is under way, and their answer is found again in the mesh's cache.

Only where nobody can tell the difference: for embeddings and at temperature 0, or where the caller says so
(`Call.reuse`). Whoever asks the same twice at another temperature wants two samples. The key is a hash of the whole
request, not of a list of fields: what nobody here has heard of may change the answer, too.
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
    """Answers that others have paid for; `meshnode.models.cache.service.LmCache` is one."""

    def get(self, key: bytes) -> Awaitable[bytes | None]:
        """The value under a key of 32 bytes; None: not there, or not in time."""
        ...

    def put(self, key: bytes, value: bytes) -> None:
        """Keep it; what is too large is not kept."""
        ...


class _Kept(msgspec.Struct, array_like=True):
    body: bytes
    headers: dict[str, str]
    usage: Usage | None


class _Sampling(msgspec.Struct):
    temperature: float | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Kept).decode
_sampling = msgspec.json.Decoder(_Sampling).decode


def is_repeatable(call: Call) -> bool:
    """Whether an answer to an equal call will do."""
    if call.reuse is not None:
        return call.reuse
    if call.form == "embeddings":
        return True
    try:
        return b'"temperature"' in call.body and _sampling(call.body).temperature == 0
    except UNDECODABLE:
        return False


def key_of(call: Call) -> bytes:
    """32 bytes that stand for all that can change the answer."""
    digest = blake2b(digest_size=32, person=b"meshnode.models")
    kind = f"{call.form} {call.stream}".encode()
    for part in (call.model.encode(), kind, call.body, _encode(sorted(call.headers.items()))):
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.digest()


class _Flight:
    """A call under way, and how many wait for it. The last that stops waiting cancels it."""

    __slots__ = ("task", "waiting")

    def __init__(self, task: asyncio.Task[Answer | Fanout]) -> None:
        self.task = task
        self.waiting = 0


def with_sharing(backend: Backend, cache: Cache | None = None) -> Backend:
    """Ask once for all that ask the same, and not at all if the mesh knows the answer."""
    flights: dict[bytes, _Flight] = {}

    def keep(key: bytes, headers: Mapping[str, str], body: bytes, usage: Usage | None) -> None:
        if cache is not None:
            cache.put(key, _encode(_Kept(body, dict(headers), usage)))

    async def found_or_asked(call: Call, key: bytes) -> Answer | Fanout:
        if cache is not None and (kept := await cache.get(key)) is not None:
            try:
                found = _decode(kept)
            except UNDECODABLE:
                pass  # of another version
            else:
                return Answer(200, found.body, headers={**found.headers, FROM_CACHE: "hit"}, usage=found.usage)
        answer = await backend(call)
        if answer.body is not None:
            if answer.status == 200:
                keep(key, answer.headers, answer.body, answer.usage)
            return answer

        def over(body: bytes | None, usage: Usage | None) -> None:
            flights.pop(key, None)
            if body is not None:
                keep(key, answer.headers, body, usage)

        return Fanout(answer, over)

    def begun(key: bytes, task: asyncio.Task[Answer | Fanout]) -> None:
        if task.cancelled() or task.exception() is not None or isinstance(task.result(), Answer):
            flights.pop(key, None)  # a streamed one goes on

    async def answer_shared(call: Call) -> Answer:
        if not is_repeatable(call):
            return await backend(call)
        key = key_of(call)
        flight = flights.get(key)
        if flight is None:
            task = asyncio.get_running_loop().create_task(found_or_asked(call, key))
            flight = flights[key] = _Flight(task)
            task.add_done_callback(partial(begun, key))
        flight.waiting += 1
        try:
            shared = await asyncio.shield(flight.task)
        except asyncio.CancelledError:
            if flight.waiting == 1:
                flights.pop(key, None)  # who comes now asks anew
                flight.task.cancel()
            raise
        finally:
            flight.waiting -= 1
        if isinstance(shared, Fanout):
            return shared.reader()
        # Each has an answer of its own: whoever waits may change its headers.
        own = Answer(shared.status, shared.body, headers=shared.headers, usage=shared.usage, endpoint=shared.endpoint)
        if not call.stream or own.status != 200:
            return own
        return Answer(own.status, chunks=own.chunks, headers=own.headers, endpoint=own.endpoint)

    return answer_shared
