"""Serves other nodes' requests to this node's endpoints; the counterpart of `remote_endpoints`."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias

from meshnode.errors import Unreachable
from meshnode.mesh import Caller, Mesh
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.endpoints.remote import ModelRequest, ResponsePart, response_parts
from meshnode.models.request_types import Call
from meshnode.models.routing.model_groups import ModelGroup
from meshnode.models.routing.server_pool import ServerPool
from meshnode.models.routing.stored_responses import HoldsResponse
from meshnode.models.task_tracking import WaitReporter

LocalEndpoint: TypeAlias = Endpoint | ServerPool | ModelGroup


class PeerRequests:
    """Handles peers' requests. endpoints: this node's, by model name. in_flight: requests by calling node id."""

    def __init__(self, mesh: Mesh, endpoints: Mapping[str, LocalEndpoint], is_leaving: Callable[[], bool]) -> None:
        self._endpoints = endpoints
        self._is_leaving = is_leaving
        self._wait_reporter = WaitReporter(mesh)
        self.in_flight: Counter[str] = Counter()
        mesh.serve(ModelRequest, self._handle_request)
        mesh.serve(HoldsResponse, self._handle_holds)

    def forget(self, node_id: str) -> None:
        """Drop a departed node's counter, unless it still has requests in flight."""
        if not self.in_flight[node_id]:
            del self.in_flight[node_id]

    async def aclose(self) -> None:
        """Stop reporting waits to peers."""
        await self._wait_reporter.aclose()

    async def _handle_holds(self, message: HoldsResponse, _: Caller) -> bool:
        endpoint = self._endpoints.get(message.model)
        return endpoint is not None and await endpoint.holds(message.id)

    def _handle_request(self, message: ModelRequest, caller: Caller) -> Any:
        endpoint = self._endpoints.get(message.call.model)
        if endpoint is None or self._is_leaving():
            raise Unreachable(f"this node no longer offers the model {message.call.model!r}")
        if isinstance(endpoint, ServerPool) and message.server in range(len(endpoint.servers)):
            endpoint = endpoint.servers[message.server or 0]
        if message.is_probe and isinstance(endpoint, Endpoint):
            return self._probe(endpoint, message.call, caller.peer)
        answer = self._streamed if message.call.stream else self._whole
        return answer(endpoint, message.call, caller.peer)

    async def _probe(self, endpoint: Endpoint, call: Call, peer: str) -> ResponsePart:
        if reason := await endpoint.reason_not_to_probe():
            return ResponsePart(reason.encode(), 204, whole=True)
        return await self._whole(endpoint, call, peer)

    async def _whole(self, endpoint: LocalEndpoint, call: Call, peer: str) -> ResponsePart:
        with self._track_request(peer), self._wait_reporter.serving(call, peer):
            answer = await endpoint.answer(call)
            body = await answer.read()
            return ResponsePart(body, answer.status, answer.headers, answer.usage, True, endpoint.statistics.in_flight)

    async def _streamed(self, endpoint: LocalEndpoint, call: Call, peer: str) -> AsyncIterator[ResponsePart]:
        with self._track_request(peer), self._wait_reporter.serving(call, peer):
            parts = response_parts(await endpoint.answer(call), lambda: endpoint.statistics.in_flight)
            try:
                async for part in parts:
                    yield part
            finally:
                await parts.aclose()

    @contextmanager
    def _track_request(self, peer: str) -> Iterator[None]:
        self.in_flight[peer] += 1
        try:
            yield
        finally:
            self.in_flight[peer] -= 1
