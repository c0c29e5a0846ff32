"""The worker-side client behind `session.models`.

All requests from a process share one connection to its node, which runs on a dedicated event loop thread.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from contextvars import copy_context
from functools import cache, partial
from itertools import count
from typing import Any

import msgspec

from meshnode import usage
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.unix_socket import framed, read_frame
from meshnode.core.runtime.loop_thread import LoopThread
from meshnode.errors import Closed, MeshError, Unreachable, error_of
from meshnode.models.blocking_api import BlockingModels
from meshnode.models.node_services import Admission, DirectRequest, NodeServices, Settlement
from meshnode.models.request_types import Answer, Call, Origin, Usage
from meshnode.models.routing.upstream_identity import Upstream
from meshnode.models.worker_socket import (
    FRAME_BYTES,
    SOCKET_VARIABLE,
    CacheRequest,
    WorkerRequest,
    WorkerResponse,
    encode,
)
from meshnode.programs.tasks.observation import TaskObserver, current_observer

_client_lock = threading.Lock()
_decode = msgspec.msgpack.Decoder(WorkerResponse).decode


class _Connection:
    """A lazily opened connection to the node. Use it from one event loop only."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._numbers = count(1)
        self._waiting: dict[int, asyncio.Queue[WorkerResponse]] = {}
        self._writer: asyncio.StreamWriter | None = None
        self._connecting = asyncio.Lock()
        self._reading: asyncio.Task[None] | None = None

    async def ask(self, call: Call) -> Answer:
        """Send a model request to the node, and re-raise any error it reports."""
        writer = await self._connected()
        number = next(self._numbers)
        received = self._waiting[number] = asyncio.Queue()
        writer.write(framed(encode(WorkerRequest(number, call))))
        chunks = _Chunks(received, lambda: self._cancel(number))
        try:
            first = await chunks.next()
        except BaseException:
            await chunks.aclose()
            raise
        if first is None or first.part is None:
            raise Unreachable("the node sent an empty response")
        part = first.part
        if part.whole:
            await chunks.aclose()
            return Answer(part.status, part.body, headers=part.headers, usage=part.usage, endpoint=first.endpoint)
        chunks.first, chunks.usage = part.body, part.usage
        return Answer(part.status, chunks=chunks, headers=part.headers, endpoint=first.endpoint)

    async def cache_request(self, request: CacheRequest) -> bytes | None:
        """Send a cache request; for a lookup, return the value or None. Raises Unreachable or ConnectionError."""
        writer = await self._connected()
        await writer.drain()  # before writing, so that requests to a hung node do not pile up
        number = next(self._numbers)
        writer.write(framed(encode(WorkerRequest(number, cache=request))))
        if not request.is_lookup:
            return None
        self._waiting[number] = asyncio.Queue()
        try:
            return (await self._waiting[number].get()).cached
        finally:
            del self._waiting[number]

    async def admit(self, request: DirectRequest) -> Admission:
        """Wait until the node admits a direct request."""
        return self._admission(await self._exchange(admit=request))

    def _admission(self, admitted: WorkerResponse) -> Admission:
        async def settle(settlement: Settlement) -> Admission | None:
            response = await self._exchange(settle=(admitted.id, settlement))
            return self._admission(response) if response.is_admitted else None

        return Admission(settle, admitted.output_limit)

    async def upstream(self, model: str, payer: str | None = None) -> Upstream | None:
        """Return the upstream of a mesh model."""
        return (await self._exchange(upstream_of=model, payer=payer)).upstream

    async def identity(self, model: str) -> bytes:
        """Return the identity of a mesh model."""
        return (await self._exchange(identity_of=model)).identity

    async def _exchange(self, **fields: Any) -> WorkerResponse:
        """Send a request that has a single response, and re-raise any error it reports."""
        writer = await self._connected()
        number = next(self._numbers)
        received = self._waiting[number] = asyncio.Queue()
        writer.write(framed(encode(WorkerRequest(number, **fields))))
        try:
            response = await received.get()
        except BaseException:
            self._cancel(number)
            raise
        del self._waiting[number]
        if response.code:
            raise error_of(response.code, response.message, response.retry_after_s)
        return response

    def _cancel(self, number: int) -> None:
        if self._waiting.pop(number, None) is not None and self._writer is not None:
            self._writer.write(framed(encode(WorkerRequest(number))))

    async def _connected(self) -> asyncio.StreamWriter:
        async with self._connecting:
            if self._writer is None:
                try:
                    reader, self._writer = await asyncio.open_unix_connection(self._path)
                except OSError as error:
                    raise Unreachable(f"this worker's node can't be reached: {error.strerror}") from None
                self._reading = asyncio.get_running_loop().create_task(self._read(reader))
            return self._writer

    async def _read(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                received = _decode(await read_frame(reader, FRAME_BYTES))
                if (queue := self._waiting.get(received.id)) is not None:
                    queue.put_nowait(received)
        except (asyncio.IncompleteReadError, ConnectionError, *UNDECODABLE):
            if self._writer is not None:
                self._writer.close()
            self._writer = None
            for number, queue in self._waiting.items():
                queue.put_nowait(
                    WorkerResponse(number, None, "", Closed.code, "this worker lost the connection to its node")
                )


class _Chunks:
    """The remaining chunks of one response."""

    def __init__(self, received: asyncio.Queue[WorkerResponse], cancel: Callable[[], None]) -> None:
        self._responses = received
        self._cancel = cancel
        self.first = b""
        self.usage: Usage | None = None

    async def next(self) -> WorkerResponse | None:
        """Return the next part, or None at the end. Raises any error that the node reports."""
        received = await self._responses.get()
        if received.part is not None:
            return received
        await self.aclose()
        if received.code:
            raise error_of(received.code, received.message, received.retry_after_s)
        return None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if self.first:
            first, self.first = self.first, b""
            return first
        while (received := await self.next()) is not None and received.part is not None:
            self.usage = received.part.usage or self.usage
            if received.part.body:
                return received.part.body
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Cancel the request on the node."""
        self._cancel()


class WorkerClient:
    """A worker process's connection to its node, and the thread that runs it."""

    def __init__(self, path: str) -> None:
        self._loop = LoopThread("meshnode models", subject="this model client", reopen="use session.models")
        self.submit = self._loop.submit
        self._connection = _Connection(path)
        connection = self._connection
        self.services = NodeServices(self.submit, connection.admit, connection.upstream, connection.identity)

    def cache_request(self, request: CacheRequest, timeout_s: float) -> bytes | None:
        """Send a cache request and block for its result. Raises Unreachable or OSError, including TimeoutError."""
        return self._loop.run(self._connection.cache_request(request), timeout_s)

    async def ask(self, origin: Origin, call: Call) -> Answer:
        """Send a model request and record its usage."""
        try:
            answer = await self._connection.ask(msgspec.structs.replace(call, origin=origin))
        except MeshError as error:
            usage.count(call.model, error=str(error))
            raise
        if answer.status >= 400:
            usage.count(call.model, error=f"status {answer.status}")
        else:
            answer.when_read(partial(_count, call.model))
        return answer


def _count(model: str, error: BaseException | None, reported: Usage | None) -> None:
    tokens = reported or Usage()
    failure = None if error is None else str(error)
    usage.count(
        model,
        prompt_tokens=tokens.prompt,
        completion_tokens=tokens.completion,
        error=failure,
        money=tokens.money,
    )


@cache
def _client(path: str, _pid: int) -> WorkerClient:
    return WorkerClient(path)


def client_for(path: str) -> WorkerClient:
    """Return this process's client for a worker socket. A forked child gets its own, since it inherits no threads."""
    with _client_lock:
        return _client(path, os.getpid())


def worker_services() -> NodeServices | None:
    """Return the services of this worker's node, or None outside a worker."""
    path = os.environ.get(SOCKET_VARIABLE)
    return None if path is None else client_for(path).services


def models_of(origin: Origin, observer: TaskObserver | None = None) -> BlockingModels:
    """Return a model client that attributes requests to `origin`. Raises Unreachable outside a worker."""
    path = os.environ.get(SOCKET_VARIABLE)
    if path is None:
        raise Unreachable("this process is not a node's worker; use node.models or mesh.models")
    client = client_for(path)

    def submit[T](work: Coroutine[Any, Any, T]) -> Future[T]:
        context = copy_context()  # the coroutine inherits it
        context.run(current_observer.set, observer)
        return context.run(client.submit, work)

    return BlockingModels(partial(client.ask, origin), submit)
