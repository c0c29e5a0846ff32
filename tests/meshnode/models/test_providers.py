"""Providers and API translation, against stubs that follow the vendors' documentation."""

from __future__ import annotations

import json
from typing import Any

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput, RemoteError
from meshnode.models.endpoints.api_fallback import backend_of
from meshnode.models.http_client import plain_transport
from meshnode.models.providers import provider_of
from meshnode.models.request_types import Usage, UsageDetails
from tests.meshnode.models.provider_calls import MESSAGE, TOOL, call, endpoint, only_chat, read_events
from tests.meshnode.models.stub import (
    USAGE,
    RecordedRequest,
    Stub,
    StubHandler,
    Write,
    chunk,
    completion,
    events,
    raw,
    streamed,
    whole,
)

# OpenAI API.


async def test_body_is_unchanged_except_for_the_model_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THE_KEY", "sk-secret-of-this-host")
    async with endpoint("openai", completion("hello"), key_env="THE_KEY") as (stub, send):
        response = await send(call(new_thing={"a": [1.50, None]}, seed=12345678901234567890))
        assert response.usage == Usage(9, 2, 4)
        (request,) = stub.asked
        assert (request.method, request.path) == ("POST", "/v1/chat/completions")
        assert request.headers["authorization"] == "Bearer sk-secret-of-this-host"
        assert b'"new_thing":{"a":[1.5, null]}' in request.body.replace(b"1.50", b"1.5").replace(b'{"a": ', b'{"a":')
        assert b"12345678901234567890" in request.body
        assert request.json["model"] == "real-name"


async def test_azure_path_and_key_header() -> None:
    async with Stub(completion("hello")) as stub:
        base = f"{stub.base}/openai/deployments/mine?api-version=2024-10-21"
        provider = provider_of(ModelSettings(base=base, api="azure"), "the-key")
        assert (await backend_of(provider)(call())).status == 200
        (request,) = stub.asked
        assert request.path == "/v1/openai/deployments/mine/chat/completions?api-version=2024-10-21"
        assert (request.headers["api-key"], "authorization" in request.headers) == ("the-key", False)
        await provider.aclose()


@pytest.mark.parametrize("wanted", [True, False])
async def test_stream_usage_is_counted_and_forwarded_only_on_request(wanted: bool) -> None:
    """Usage is easily lost if the last event is unusual or the client did not request it."""
    odd = events(chunk("a"), chunk("b", usage=USAGE), "[DONE]")
    for handler, texts in ((streamed("a", "b"), 3), (odd, 2)):
        async with endpoint("openai", handler) as (_, send):
            options = {"stream_options": {"include_usage": True}} if wanted else {}
            response = await send(call(stream=True, **options))
            found = await read_events(response)
            assert response.usage == Usage(9, 2, 4)
            assert len([one for one in found if one["choices"]]) == texts
            assert len(found) == texts + (wanted and handler is not odd)


async def test_broken_stream_has_estimated_usage() -> None:
    async with endpoint("openai", events(chunk("a"), chunk("b"), chunk("c"), end=b"")) as (_, send):
        response = await send(call(stream=True))
        completions: list[Any] = []
        response.when_read(lambda error, usage: completions.append((type(error), usage)))
        with pytest.raises(RemoteError, match="closed the connection mid-response"):
            await response.read()
        assert completions == [(RemoteError, Usage(0, 3, 0, estimated=True))]


async def test_unsupported_stream_options_are_dropped() -> None:
    async def old(request: RecordedRequest, write: Write) -> None:
        reject = whole(400, {"error": {"message": "extra field stream_options"}})
        await (reject if "stream_options" in request.json else events(chunk("a"), "[DONE]"))(request, write)

    async with endpoint("openai", old) as (stub, send):
        for _ in range(2):
            assert len(await read_events(await send(call(stream=True)))) == 1
        assert len(stub.asked) == 3  # it remembers


async def test_leading_error_event_becomes_an_error_response() -> None:
    error = {"error": {"message": "slow down, try again in 1.5s", "type": "rate_limit_error", "code": None}}
    async with endpoint("openai", events(error)) as (_, send):
        response = await send(call(stream=True))
        assert (response.status, response.headers["retry-after-ms"]) == (429, "1500")


@pytest.mark.parametrize(
    ("way", "match"),
    [
        (whole(200, b"<html>login</html>", {"content-type": "text/html"}), "returned text/html instead of JSON"),
        (raw(b"SSH-2.0-OpenSSH\r\n"), "did not respond with HTTP"),
        (raw(b"", then_close=True), "closed the connection without a response"),
        (raw(b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{", then_close=True), "closed the connection mid-response"),
        (raw(b"HTTP/1.1 200 OK\r\n" + b"x: " + b"y" * 70_000 + b"\r\n"), "bytes of headers"),
        (events(), "sent an empty response"),
    ],
)
async def test_invalid_response_raises_a_clear_error(way: StubHandler, match: str) -> None:
    async with endpoint("openai", way) as (_, send):
        with pytest.raises(Exception, match=match):
            await send(call(stream=match == "sent an empty response"))


async def test_connections_are_reused_and_aborted_on_early_close() -> None:
    async with endpoint("openai", completion("a"), completion("b"), events("x", "y", pause_s=60)) as (stub, send):
        await send(call())
        await send(call())
        assert stub.connections == 1
        response = await send(call(stream=True))
        await response.aclose()
        await stub.asked[2].gone.wait()


async def test_stale_pooled_connection_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_transport, "STALE_S", 60)  # a busy machine may notice the close late
    closing = raw(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}", then_close=True)
    async with endpoint("openai", closing) as (stub, send):
        for _ in range(5):
            assert (await send(call())).status == 200
        assert len(stub.asked) == 5


# API fallback.


async def test_messages_request_falls_back_to_chat() -> None:
    async with endpoint("openai", only_chat(completion("hello"))) as (stub, send):
        body = {
            "max_tokens": 50,
            "system": "Be brief.",
            "stop_sequences": ["END"],
            "tools": [{"name": "look", "input_schema": {"type": "object"}}],
            "messages": [
                {"role": "user", "content": [{"type": "text", "text": "hi"}]},
                {"role": "assistant", "content": [{"type": "tool_use", "id": "t1", "name": "look", "input": {"a": 1}}]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t1", "content": "a cat"}]},
            ],
        }
        response = await send(call("messages", **body))
        found = json.loads(await response.read())
        assert found["content"] == [{"type": "text", "text": "hello"}]
        assert (found["stop_reason"], found["usage"]["input_tokens"]) == ("end_turn", 5)  # 4 came from the cache
        sent = stub.asked[-1].json
        assert [message["role"] for message in sent["messages"]] == ["system", "user", "assistant", "tool"]
        assert sent["messages"][2]["tool_calls"][0]["function"] == {"name": "look", "arguments": '{"a":1}'}
        assert (sent["stop"], sent["max_tokens"]) == (["END"], 50)
        await send(call("messages", max_tokens=5))
        assert len(stub.asked) == 3  # it remembers


async def test_chat_stream_translates_to_messages_and_responses_events() -> None:
    async def handler(request: RecordedRequest, write: Write) -> None:
        function = {"name": "look", "arguments": ""}
        called = {"tool_calls": [{"index": 0, "id": "t1", "type": "function", "function": function}]}
        grown = {"tool_calls": [{"index": 0, "function": {"arguments": '{"a":1}'}}]}
        deltas = [{"index": 0, "delta": delta, "finish_reason": None} for delta in (called, grown)]
        last = {"index": 0, "delta": {}, "finish_reason": "tool_calls"}
        tools = [{**chunk(), "choices": [one]} for one in (*deltas, last)]
        usage = {**chunk(), "choices": [], "usage": USAGE}
        await events(chunk("hel"), chunk("lo"), *tools, usage, "[DONE]")(request, write)

    async with endpoint("openai", only_chat(handler)) as (_, send):
        response = await send(call("messages", stream=True, max_tokens=5))
        found = await read_events(response)
        block = ["content_block_start", "content_block_delta", "content_block_stop"]
        kinds = [one["type"] for one in found]
        assert kinds == ["message_start", *block[:2], *block[1:], *block, "message_delta", "message_stop"]
        assert found[-2]["delta"]["stop_reason"] == "tool_use"
        assert (found[-2]["usage"]["output_tokens"], response.usage) == (2, Usage(9, 2, 4))

        found = await read_events(await send(call("responses", stream=True, input="hi")))
        assert [one["sequence_number"] for one in found] == list(range(len(found)))
        done = found[-1]["response"]
        assert (found[-1]["type"], done["status"], done["usage"]["input_tokens"]) == (
            "response.completed",
            "completed",
            9,
        )
        assert done["output"][0]["content"][0]["text"] == "hello"
        assert (done["output"][1]["call_id"], done["output"][1]["arguments"]) == ("t1", '{"a":1}')


async def test_error_uses_the_client_format() -> None:
    reject = whole(429, {"error": {"message": "too much", "type": "x", "code": "insufficient_quota"}})
    async with endpoint("openai", only_chat(reject)) as (_, send):
        response = await send(call("messages", max_tokens=5))
        error = json.loads(await response.read())
        assert error == {"type": "error", "error": {"type": "rate_limit_error", "message": "too much"}}
        assert response.headers["x-should-retry"] == "false"


# Anthropic API.


async def test_anthropic_chat() -> None:
    async with endpoint("anthropic", whole(200, MESSAGE)) as (stub, send):
        image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,iVBORw0KGgo="}}
        messages = [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": [{"type": "text", "text": "?"}, image]},
            {"role": "assistant", "tool_calls": [{"id": "t1", "function": {"name": "look", "arguments": '{"a":1}'}}]},
            {"role": "tool", "tool_call_id": "t1", "content": "a cat"},
        ]
        response = await send(call(messages=messages, tools=[TOOL], tool_choice="required", top_k=5, temperature=1.5))
        found = json.loads(await response.read())
        assert found["choices"][0]["message"]["content"] == "hello"
        assert found["choices"][0]["message"]["tool_calls"][0]["function"] == {"name": "look", "arguments": "{}"}
        assert (found["choices"][0]["finish_reason"], response.usage) == (
            "tool_calls",
            Usage(10, 7, 4, details=UsageDetails(written=1)),
        )
        (request,) = stub.asked
        assert (request.path, request.headers["anthropic-version"]) == ("/v1/messages", "2023-06-01")
        assert request.json["max_tokens"] == 32_000
        assert [message["role"] for message in request.json["messages"]] == ["user", "assistant", "user"]
        assert request.json["messages"][0]["content"][1]["source"]["media_type"] == "image/png"
        assert (request.json["tool_choice"], request.json["top_k"], request.json["temperature"]) == (
            {"type": "any"},
            5,
            1,
        )


async def test_anthropic_stream_in_both_formats() -> None:
    initial_message = {**MESSAGE, "content": [], "usage": {**MESSAGE["usage"], "output_tokens": 1}}  # type: ignore[dict-item]
    text = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "hello"}}
    handler = events(
        {"type": "message_start", "message": initial_message},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "ping"},
        text,
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "max_tokens"}, "usage": {"output_tokens": 7}},
        {"type": "message_stop"},
    )
    async with endpoint("anthropic", handler) as (_, send):
        response = await send(call("messages", stream=True))
        assert len(await read_events(response)) == 7
        assert response.usage == Usage(10, 7, 4, details=UsageDetails(written=1))
        response = await send(call(stream=True))
        found = await read_events(response)
        assert "".join(one["choices"][0]["delta"].get("content", "") for one in found) == "hello"
        assert (found[-1]["choices"][0]["finish_reason"], response.usage) == (
            "length",
            Usage(10, 7, 4, details=UsageDetails(written=1)),
        )


async def test_broken_anthropic_stream_has_estimated_usage() -> None:
    text = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "a"}}
    handler = events({"type": "message_start", "message": {**MESSAGE, "content": []}}, text, text, end=b"")
    async with endpoint("anthropic", handler) as (_, send):
        response = await send(call("messages", stream=True))
        with pytest.raises(RemoteError):
            await response.read()
        assert response.usage is not None
        assert (response.usage.prompt, response.usage.estimated) == (10, True)
        assert response.usage.completion >= 2


async def test_anthropic_rejects_embeddings() -> None:
    async with endpoint("anthropic", completion("x")) as (_, send):
        with pytest.raises(InvalidInput, match="does not support embeddings"):
            await send(call("embeddings", input="x"))


# Gemini API.

CANDIDATE = {"content": {"role": "model", "parts": [{"text": "hello"}]}, "finishReason": "STOP"}
COUNTED = {"promptTokenCount": 9, "candidatesTokenCount": 2, "thoughtsTokenCount": 5}


async def test_gemini_chat() -> None:
    called = {"functionCall": {"name": "look", "args": {"a": 1}}, "thoughtSignature": "sig"}
    candidate = {"content": {"parts": [called]}, "finishReason": "STOP"}
    handler = whole(200, {"candidates": [candidate], "usageMetadata": COUNTED})
    async with endpoint("gemini", handler) as (stub, send):
        response = await send(call(tools=[TOOL], max_tokens=50))
        choice = json.loads(await response.read())["choices"][0]
        assert (choice["finish_reason"], response.usage) == ("tool_calls", Usage(9, 7))
        assert stub.asked[0].path == "/v1/models/real-name:generateContent"
        assert stub.asked[0].json["generationConfig"] == {"maxOutputTokens": 50}

        back = [
            choice["message"],
            {"role": "tool", "tool_call_id": choice["message"]["tool_calls"][0]["id"], "content": "cat"},
        ]
        await send(call(messages=[{"role": "user", "content": "hi"}, *back]))
        _, model, result = stub.asked[1].json["contents"]
        assert model["parts"] == [called]
        assert result["parts"][0]["functionResponse"] == {"name": "look", "response": {"result": "cat"}}


async def test_gemini_stream_and_embeddings() -> None:
    first = {"candidates": [{"content": {"parts": [{"text": "hel"}]}}], "usageMetadata": {"promptTokenCount": 9}}
    last = {"candidates": [{**CANDIDATE, "content": {"parts": [{"text": "lo"}]}}], "usageMetadata": COUNTED}
    async with endpoint("gemini", events(first, last)) as (stub, send):
        response = await send(call(stream=True))
        assert "".join(one["choices"][0]["delta"]["content"] for one in await read_events(response)) == "hello"
        assert response.usage == Usage(9, 7)
        stub.answer_by(whole(200, {"embeddings": [{"values": [0.5, 1.0]}, {"values": [2.0, 0.0]}]}))
        found = json.loads(await (await send(call("embeddings", input=["a", "b"]))).read())
        assert [one["embedding"] for one in found["data"]] == [[0.5, 1.0], [2.0, 0.0]]


# Retry hints.


@pytest.mark.parametrize(
    ("api", "status", "headers", "error", "wait_ms"),
    [
        ("openai", 429, {"retry-after": "7"}, {}, "7000"),
        ("openai", 429, {"retry-after": "0.25"}, {}, "250"),
        ("azure", 429, {"retry-after-ms": "1234", "retry-after": "2"}, {}, "1234"),
        ("openai", 503, {"retry-after": "Wed, 21 Oct 2015 07:28:00 GMT"}, {}, "0"),
        ("openai", 429, {"x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "6m0s"}, {}, "360000"),
        ("openai", 429, {}, {"message": "Limit reached. Please try again in 120ms."}, "120"),
        ("openai", 429, {}, {"code": "insufficient_quota"}, None),
        ("anthropic", 529, {}, {"type": "overloaded_error"}, ""),
        ("anthropic", 429, {"retry-after": "3"}, {"type": "rate_limit_error"}, "3000"),
        ("anthropic", 429, {}, {"type": "rate_limit_error"}, ""),
        ("anthropic", 429, {}, {"details": {"error_code": "enforced_spend_limit_reached"}}, None),
        ("gemini", 429, {}, {"details": [{"@type": "x/RetryInfo", "retryDelay": "34.07s"}]}, "34070"),
        ("gemini", 429, {}, {"details": [{"violations": [{"quotaId": "GenerateRequestsPerDay"}]}]}, None),
    ],
)
async def test_retry_hints_are_normalized(
    api: str, status: int, headers: dict[str, str], error: dict[str, Any], wait_ms: str | None
) -> None:
    """wait_ms: "" means no delay was given, and None a permanent error."""
    async with endpoint(api, whole(status, {"error": error}, headers)) as (_, send):
        response = await send(call())
        assert response.status == status
        assert response.headers.get("x-should-retry") == ("false" if wait_ms is None else None)
        assert response.headers.get("retry-after-ms", "") == (wait_ms or "")
