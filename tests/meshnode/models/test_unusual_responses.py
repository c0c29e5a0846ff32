"""Servers that ignore `stream`, give up a generation, or send malformed errors."""

from __future__ import annotations

import json
from typing import Any

import pytest

from meshnode.errors import RemoteError
from meshnode.models import python_api
from meshnode.models.middleware.throttle import Throttle, with_throttle
from tests.meshnode.models.provider_calls import call, endpoint
from tests.meshnode.models.stub import chunk, completion, events, whole


@pytest.mark.parametrize(
    ("api", "body"),
    [
        ("openai", {"choices": [{"message": {"content": "hello"}, "finish_reason": "stop"}]}),
        ("anthropic", {"content": [{"type": "text", "text": "hello"}], "stop_reason": "end_turn"}),
        ("gemini", {"candidates": [{"content": {"parts": [{"text": "hello"}]}, "finishReason": "STOP"}]}),
    ],
)
async def test_stream_has_the_text_of_a_server_that_does_not_stream(api: str, body: dict[str, Any]) -> None:
    async with endpoint(api, whole(200, body)) as (_, backend):
        assert [text async for text in python_api.stream(backend, "small", "hi")] == ["hello"]


@pytest.mark.parametrize("reason", ["abort", "insufficient_system_resource"])
async def test_aborted_generation_is_a_failure(reason: str) -> None:
    choices = [{"index": 0, "message": {"content": "hel"}, "delta": {}, "finish_reason": reason}]
    responses = completion("", choices=choices), events(chunk("hel"), chunk(choices=choices), "[DONE]")
    async with endpoint("openai", *responses) as (_, backend):
        response = await backend(call())
        assert (response.status, response.usage.completion) == (500, 2)
        with pytest.raises(RemoteError, match=reason):
            await (await backend(call(stream=True))).read()


@pytest.mark.parametrize("delay", ["soon", "-1", "nan"])
async def test_malformed_rate_limit_error_releases_its_slot(delay: str) -> None:
    throttle = Throttle(1)
    error = whole(429, {"error": {"code": ["busy"]}}, {"retry-after-ms": delay})
    async with endpoint("openai", error) as (_, backend):
        response = await with_throttle(backend, throttle)(call())
    assert (response.status, response.headers.get("retry-after-ms"), throttle.running) == (429, None, 0)


async def test_gemini_embeddings_keep_their_usage_and_must_be_present() -> None:
    body = {"embeddings": [{"values": [0.5]}], "usageMetadata": {"promptTokenCount": 7}}
    async with endpoint("gemini", whole(200, body), whole(200, {})) as (_, backend):
        response = await backend(call("embeddings", input="hi"))
        assert response.usage.prompt == json.loads(response.body)["usage"]["prompt_tokens"] == 7
        with pytest.raises(RemoteError, match="'embeddings' is missing"):
            await backend(call("embeddings", input="hi"))


async def test_chat_client_sees_anthropic_cache_writes() -> None:
    body = {"content": [], "usage": {"input_tokens": 1, "cache_creation_input_tokens": 5}}
    async with endpoint("anthropic", whole(200, body)) as (_, backend):
        usage = json.loads((await backend(call())).body)["usage"]
    assert (usage["prompt_tokens"], usage["prompt_tokens_details"]["cache_write_tokens"]) == (6, 5)
