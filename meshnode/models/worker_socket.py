"""The Unix socket on which a node serves model and cache requests from its worker processes.

It is cheaper than HTTP and needs no API key. It is separate from the pool's socket because programs make requests in
the middle of a task, from any thread. Each worker multiplexes its requests over one connection, as MessagePack frames:
`WorkerRequest` to the node, `WorkerResponse` to the worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from meshnode.core.host.unix_socket import UnixSocketServer, framed, read_frame
from meshnode.errors import MeshError
from meshnode.models.cache import KEY_BYTES, WAIT_VARIABLE
from meshnode.models.endpoints.remote import ResponsePart, response_parts
from meshnode.models.node_services import Admission, DirectRequest, Settlement
from meshnode.models.request_types import Backend, Call
from meshnode.models.routing.upstream_identity import Upstream

if TYPE_CHECKING:
    from meshnode.models.cache.service import LmCache
    from meshnode.models.service import Models

#: Internal environment variable that passes the socket's path to worker processes.
SOCKET_VARIABLE = "_MESHNODE_WORKER_SOCKET"
FRAME_BYTES = 80 * 1024 * 1024
CACHE_SLACK_S = 0.5  # allowance for the socket round trip, on top of the mesh's cache timeout


class CacheRequest(msgspec.Struct, array_like=True, frozen=True):
    """Stores `value`, or looks up `key` if there is no value. hits: the worker's local hits since its last request."""

    key: bytes = b""
    value: bytes = b""
    hits: int = 0

    @property
    def is_lookup(self) -> bool:
        """Whether this is a lookup; other cache requests get no response."""
        return len(self.key) == KEY_BYTES and not self.value


class WorkerRequest(msgspec.Struct, array_like=True, frozen=True):
    """One request: a model call, a cache request, or one of the `NodeServices`. With none, it cancels this id.

    settle: the id of an admitted direct request, and how it has ended. payer: see `Models.upstream`.
    """

    id: int
    call: Call | None = None
    cache: CacheRequest | None = None
    admit: DirectRequest | None = None
    settle: tuple[int, Settlement] | None = None
    upstream_of: str | None = None
    payer: str | None = None
    identity_of: str | None = None


class WorkerResponse(msgspec.Struct, array_like=True, frozen=True):
    """One part of a model response, or the `cached` value of a lookup (None for a miss).

    A model response ends with a frame that has no part; on failure it carries a `code` from `meshnode.errors`.
    """

    id: int
    part: ResponsePart | None = None
    endpoint: str = ""
    code: str = ""
    message: str = ""
    retry_after_s: float = 0.0
    cached: bytes | None = None
    upstream: Upstream | None = None
    is_admitted: bool = False
    output_limit: int | None = None
    identity: bytes = b""


encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(WorkerRequest).decode


class WorkerSocket:
    """Serves worker processes between `open` and `close`.

    cache: None if this node holds no cache shard. models: provides the `NodeServices`.
    """

    def __init__(
        self, backend: Backend, cache: LmCache | None, *, cache_timeout_s: float, models: Models | None = None
    ) -> None:
        self._backend = backend
        self._models = models
        self._cache = cache
        self._cache_timeout_s = cache_timeout_s
        self._server = UnixSocketServer(self._serve)
        self.open, self.close = self._server.open, self._server.close

    @property
    def environment(self) -> Mapping[str, str]:
        """The environment variables that worker processes need to connect."""
        variables = {SOCKET_VARIABLE: self._server.path}
        if self._cache is not None:
            variables[WAIT_VARIABLE] = f"{self._cache_timeout_s + CACHE_SLACK_S:g}"
        return variables

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_flight: dict[int, asyncio.Task[None]] = {}
        admitted: dict[int, Admission] = {}
        try:
            while True:
                request = _decode(await read_frame(reader, FRAME_BYTES))
                if request.id in in_flight and request.id not in admitted:
                    in_flight[request.id].cancel()
                elif (task := self._dispatch(request, writer, admitted)) is not None:
                    in_flight[request.id] = task
                    task.add_done_callback(lambda _, key=request.id: in_flight.pop(key, None))  # type: ignore[misc]
        finally:
            tasks = list(in_flight.values())
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(
                *(one.settle(Settlement(ending="lost")) for one in admitted.values()), return_exceptions=True
            )

    def _dispatch(
        self, request: WorkerRequest, writer: asyncio.StreamWriter, admitted: dict[int, Admission]
    ) -> asyncio.Task[None] | None:
        """Handle a request, and return the task that will respond if it needs a response."""
        if request.id in admitted:  # cancelled before the worker learned of its admission
            request = WorkerRequest(request.id, settle=(request.id, Settlement()))
        if request.admit or request.settle or request.upstream_of is not None or request.identity_of is not None:
            return asyncio.create_task(self._serve_node_request(request, writer, admitted))
        if request.call is not None:
            return asyncio.create_task(self._call_model(request.id, request.call, writer))
        if request.cache is None or self._cache is None:
            return None
        if request.cache.hits > 0:
            self._cache.count("hits_worker", request.cache.hits)
        if request.cache.is_lookup:
            return asyncio.create_task(_look_up(self._cache, request.id, request.cache.key, writer))
        if request.cache.value:
            self._cache.put(request.cache.key, request.cache.value)
        return None

    async def _serve_node_request(
        self, request: WorkerRequest, writer: asyncio.StreamWriter, admitted: dict[int, Admission]
    ) -> None:
        assert self._models is not None, "only a node with models may start workers that use them"
        response, admission = WorkerResponse(request.id), None
        try:
            if request.admit is not None:
                admission = await self._models.direct.admit(request.admit)
            elif request.upstream_of is not None:
                upstream = await self._models.upstream(request.upstream_of, request.payer)
                response = WorkerResponse(request.id, upstream=upstream)
            elif request.identity_of is not None:
                response = WorkerResponse(request.id, identity=await self._models.identity(request.identity_of))
            elif request.settle is not None and (sent := admitted.pop(request.settle[0], None)) is not None:
                admission = await sent.settle(request.settle[1])
            if admission is not None:
                admitted[request.id] = admission
                response = WorkerResponse(request.id, is_admitted=True, output_limit=admission.output_limit)
        except MeshError as error:
            response = WorkerResponse(request.id, None, "", error.code, str(error), error.retry_after_s)
        if not writer.is_closing():
            writer.write(framed(encode(response)))

    async def _call_model(self, request_id: int, call: Call, writer: asyncio.StreamWriter) -> None:
        last = WorkerResponse(request_id)
        try:
            response = await self._backend(call)
            parts = response_parts(response)
            try:
                async for part in parts:
                    writer.write(framed(encode(WorkerResponse(request_id, part, response.endpoint))))
                    await writer.drain()
            finally:
                await parts.aclose()
        except ConnectionError:
            return  # the worker disconnected
        except MeshError as error:
            last = WorkerResponse(request_id, None, "", error.code, str(error), error.retry_after_s)
        writer.write(framed(encode(last)))


async def _look_up(cache: LmCache, request_id: int, key: bytes, writer: asyncio.StreamWriter) -> None:
    value = await cache.get(key)
    if not writer.is_closing():
        writer.write(framed(encode(WorkerResponse(request_id, cached=value))))
