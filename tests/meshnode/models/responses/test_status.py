"""Failures behind status 200, pings, and the response cache, through an endpoint and a real socket."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshTimeout, RemoteError
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.middleware.single_flight import FROM_CACHE, with_sharing
from meshnode.models.middleware.timeouts import with_time_limits
from meshnode.models.providers.http_responses import streamed_response
from meshnode.models.request_types import Answer, Call, Form
from meshnode.models.responses.sources import PushSource
from meshnode.models.translation.stream import event_of
from tests.meshnode.models.clock import run
from tests.meshnode.models.stub import Stub, StubHandler, chat_handler, chunk, completion, events, whole

ERROR = {"error": {"code": 502, "message": "engine fault"}}
TEXT_DELTA = {"type": "response.output_text.delta", "delta": "a"}
FAILED = {"type": "response.failed", "response": {"error": {"code": "rate_limit_exceeded", "message": "engine fault"}}}
OVERLOADED = {"type": "error", "error": {"type": "overloaded_error", "message": "engine fault"}}


def request(api_format: Form = "chat", *, stream: bool = False, cache_control: str = "") -> Call:
    body = json.dumps({"temperature": 0, "stream": stream}).encode()
    return Call("m", api_format, body, stream, cache_control=cache_control)


class CachedEndpoint:
    def __init__(self, stub: Stub) -> None:
        self.stub = stub
        self.entries: dict[bytes, bytes] = {}
        self.endpoint = Endpoint("m", ModelSettings(base=stub.base), "node", lambda: None)
        self.send = with_sharing(self.endpoint.answer, self)

    async def get(self, key: bytes) -> bytes | None:
        return self.entries.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.entries[key] = value


@pytest.fixture
async def model() -> AsyncIterator[CachedEndpoint]:
    async with Stub(chat_handler("fine")) as stub:
        model = CachedEndpoint(stub)
        yield model
        await model.endpoint.aclose()


@pytest.mark.parametrize(
    ("call", "handler", "status"),
    [
        (request(), whole(200, ERROR), 502),
        (request(), whole(200, {"choices": [{"finish_reason": "error", **ERROR}]}), 502),
        (request(stream=True), events("", chunk(""), ERROR), 502),
        (request("messages", stream=True), events({"type": "message_start"}, {"type": "ping"}, OVERLOADED), 529),
        (request("responses", stream=True), events({"type": "response.created"}, FAILED), 429),
    ],
)
async def test_error_before_output_gets_an_error_status(
    model: CachedEndpoint, call: Call, handler: StubHandler, status: int
) -> None:
    model.stub.answer_by(handler)
    response = await model.send(call)
    assert response.status == status
    assert json.loads(response.body)["error"]["message"] == "engine fault"
    assert (model.endpoint.statistics.failed, model.entries) == (1, {})


@pytest.mark.parametrize(
    ("form", "sent"),
    [
        ("chat", [chunk("a")]),
        ("chat", [chunk("a"), ERROR, "[DONE]"]),
        ("chat", [{"choices": [{"index": 1, "delta": {"content": "b"}}]}, chunk()]),
        ("completions", [{"choices": [{"text": "a"}]}]),
        ("messages", [{"type": "content_block_delta"}, {"type": "message_delta"}]),
        ("responses", [TEXT_DELTA]),
        ("responses", [TEXT_DELTA, FAILED]),
    ],
)
async def test_failed_or_truncated_stream_raises(model: CachedEndpoint, form: Form, sent: list[Any]) -> None:
    model.stub.answer_by(events(*sent))
    response = await model.send(request(form, stream=True))
    with pytest.raises(RemoteError):
        await response.read()
    assert (model.endpoint.statistics.failed, model.entries) == (1, {})


@pytest.mark.parametrize(
    "handler",
    [events(chunk("error"), chunk()), events(chunk("error"), "[DONE]"), events(chunk("error"), "[DONE]", end=b"")],
)
async def test_complete_stream_is_cached(model: CachedEndpoint, handler: StubHandler) -> None:
    model.stub.answer_by(handler)
    body = await (await model.send(request(stream=True))).read()
    again = await model.send(request(stream=True))
    assert (again.headers[FROM_CACHE], await again.read()) == ("hit", body)


@pytest.mark.parametrize(
    "handler",
    [
        whole(200, {}),
        whole(200, {"status": "in_progress", "output": [{}]}),
        whole(200, {"choices": [{}]}, {"cache-control": "private, no-store"}),
    ],
)
async def test_unfinished_or_no_store_response_is_not_cached(model: CachedEndpoint, handler: StubHandler) -> None:
    model.stub.answer_by(handler)
    assert (await model.send(request())).status == 200
    assert not model.entries


async def test_cache_control(model: CachedEndpoint) -> None:
    model.stub.answer_by(*map(completion, "abcd"))
    with pytest.raises(MeshTimeout, match="not cached"):
        await model.send(request(cache_control="only-if-cached"))
    for header, text, mark in [
        ("", "a", "miss"),
        ("no-store", "b", None),
        ("max-age=3600", "a", "hit"),
        ("No-Cache", "c", "miss"),
        ("only-if-cached", "c", "hit"),
        ("no-transform, max-age=0", "d", "miss"),
    ]:
        response = await model.send(request(cache_control=header))
        assert json.loads(response.body)["choices"][0]["message"]["content"] == text
        assert response.headers.get(FROM_CACHE) == mark


PING, OPENING, TOKEN = b": ping\n\n", event_of(chunk("")), event_of(chunk("a"))


@pytest.mark.parametrize(
    ("script", "timeout"),
    [
        ([*[PING, 2] * 20, TOKEN, *[PING, 0.5] * 20], None),
        ([OPENING, 2, TOKEN], None),
        ([TOKEN, event_of({"type": "response.output_item.added"}), 2], None),
        ([TOKEN, 2], "sent nothing for 1 s"),
        ([OPENING, 4], "within 3 s"),
        ([PING, 2] * 60, "exceeded the request timeout"),
    ],
)
def test_pings_and_thinking_extend_the_silence_limit(script: list[bytes | float], timeout: str | None) -> None:
    async def feed(source: PushSource) -> None:
        for step in [*script, b"data: [DONE]\n\n"]:
            if isinstance(step, bytes):
                source.feed(step)
            else:
                await asyncio.sleep(step)
        source.end()

    async def main() -> bytes:
        source = PushSource(Mock())

        async def backend(_: Call) -> Answer:
            return await streamed_response(UpstreamResponse(200, {}, None, source))

        async def read() -> bytes:
            limited = with_time_limits(backend, first_token_s=3, gap_s=1, total_s=100)
            return await (await limited(request(stream=True))).read()

        return (await asyncio.gather(read(), feed(source)))[0]

    with pytest.raises(MeshTimeout, match=timeout) if timeout else nullcontext():
        assert run(main()).endswith(b"[DONE]\n\n")
