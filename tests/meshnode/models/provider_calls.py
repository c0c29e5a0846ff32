"""Calls an endpoint on a stub server, with sample tools and responses."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import SseParser, data_of
from meshnode.models.endpoints.api_fallback import backend_of
from meshnode.models.providers import provider_of
from meshnode.models.request_types import Answer, Backend, Call, Form
from tests.meshnode.models.stub import RecordedRequest, Stub, StubHandler, Write, whole

TOOL = {"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}


@asynccontextmanager
async def endpoint(api: str, *handlers: StubHandler, **settings: Any) -> AsyncIterator[tuple[Stub, Backend]]:
    async with Stub(*handlers) as stub:
        model_settings = ModelSettings(base=stub.base, api=api, model="real-name", **settings)
        provider = provider_of(model_settings, model_settings.key())
        try:
            yield stub, backend_of(provider)
        finally:
            await provider.aclose()


def call(api_format: Form = "chat", *, stream: bool = False, **fields: Any) -> Call:
    body = {"model": "small", **({"stream": True} if stream else {}), **fields}
    if api_format == "chat" or api_format == "messages":
        body = {"messages": [{"role": "user", "content": "hi"}], **body}
    return Call("small", api_format, json.dumps(body).encode(), stream=stream)


async def read_events(response: Answer) -> list[dict[str, Any]]:
    """Decode the events of a streamed response."""
    assert response.body is None
    cut = SseParser()
    found = [data_of(event) for event in cut.feed(await response.read())]
    assert cut.rest() == b""
    return [json.loads(data) for data in found if data not in (b"", b"[DONE]")]


def only_chat(*handlers: StubHandler) -> StubHandler:
    """Simulate a server that only supports chat completions."""

    async def handler(request: RecordedRequest, write: Write) -> None:
        known = request.path.endswith("chat/completions")
        await (handlers[0] if known else whole(404, {"detail": "Not Found"}))(request, write)

    return handler


MESSAGE = {
    "id": "m1",
    "type": "message",
    "role": "assistant",
    "model": "claude",
    "content": [{"type": "text", "text": "hello"}, {"type": "tool_use", "id": "t2", "name": "look", "input": {}}],
    "stop_reason": "tool_use",
    "usage": {"input_tokens": 5, "cache_read_input_tokens": 4, "cache_creation_input_tokens": 1, "output_tokens": 7},
}
