"""Requests to remote endpoints: timeouts, and node names in errors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.models.endpoints import remote as remote_endpoints
from meshnode.models.endpoints.registry import RemoteEndpoints
from meshnode.models.endpoints.remote import ModelRequest, ResponsePart
from meshnode.models.request_types import Call, Origin
from meshnode.models.routing.advertisements import Offer

NODE = "fca69f5e8ae8a861d431d673ffe371d1"


class Dying:
    """A mesh whose only other node dies, and is forgotten immediately."""

    def __init__(self, names: dict[str, str], *parts: ResponsePart) -> None:
        self._names = names
        self._parts = parts

    async def request(self, node: str, *_: Any, **__: Any) -> Any:
        self._names.clear()
        raise MeshTimeout(f"no reply from {node} on inference in the time given")

    async def stream(self, node: str, *_: Any, **__: Any) -> AsyncIterator[ResponsePart]:
        for part in self._parts:
            yield part
        self._names.clear()
        raise Unreachable(f"{node} is unreachable on inference")


@pytest.mark.parametrize(
    ("stream", "parts", "told"),
    [
        (False, (), "no reply from b on inference in the time given"),
        (True, (), "b is unreachable on inference"),
        (
            True,
            (ResponsePart(b"data: {}\n\n", 200),),
            "the stream from the serving node broke off: b is unreachable on inference",
        ),
    ],
)
async def test_error_names_the_dead_node(stream: bool, parts: tuple[ResponsePart, ...], told: str) -> None:
    names = {NODE: "b"}
    peers = RemoteEndpoints(Dying(names, *parts), lambda: names)  # type: ignore[arg-type]
    peers.merge(NODE, [Offer("small", 1)])
    endpoint = peers.of("small")[NODE]
    with pytest.raises(MeshError) as raised:
        await (await endpoint.answer(Call("small", "chat", b"{}", stream=stream))).read()
    assert str(raised.value) == told


async def test_advertisement_determines_the_timeout() -> None:
    mesh = AsyncMock(**{"request.return_value": ResponsePart(b"{}", 200)})
    peers = RemoteEndpoints(mesh, dict)
    peers.merge(NODE, [Offer("slow", 1, upstream=b"x", timeout_s=3600)])
    await peers.of("slow")[NODE].answer(Call("slow", "rerank", b"{}"))
    assert mesh.request.call_args.kwargs["timeout_s"] > 3600


async def test_requests_beyond_the_window_queue_fairly_on_this_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_endpoints, "MAX_FORWARDED", 2)
    sent, permits = [], asyncio.Semaphore(0)

    async def request(_: str, message: ModelRequest, **__: Any) -> ResponsePart:
        sent.append(message.call.origin.user)
        await permits.acquire()
        return ResponsePart(b"{}", 200)

    peers = RemoteEndpoints(AsyncMock(request=request), dict)
    peers.merge(NODE, [Offer("m", 1)])
    endpoint = peers.of("m")[NODE]
    calls = [Call("m", "chat", b"{}", origin=Origin(user=user)) for user in "aaaaab"]
    responses = asyncio.gather(*map(endpoint.answer, calls))
    await asyncio.sleep(0)
    assert (len(sent), endpoint.offer().in_flight) == (2, 6)
    for _ in calls:
        permits.release()
    await responses
    assert (sent[2], endpoint.offer().in_flight) == ("b", 0)
