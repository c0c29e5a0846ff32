"""Chat and Messages requests to models that need OpenAI's Responses API."""

from __future__ import annotations

import json
from typing import Any

import pytest

from meshnode.errors import InvalidInput, RemoteError
from tests.meshnode.models.endpoints.profiled_endpoint import endpoint, rejection
from tests.meshnode.models.provider_calls import TOOL, call, read_events
from tests.meshnode.models.stub import StubHandler, completion, events, whole

REASONING = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "sealed"}
FUNCTION_CALL = {"type": "function_call", "id": "fc_1", "call_id": "call_1", "name": "look", "arguments": '{"a":1}'}
USAGE = {"input_tokens": 9, "output_tokens": 5, "input_tokens_details": {"cached_tokens": 4}}


def text(content: str) -> dict[str, Any]:
    return {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": content}]}


def result(*output: Any, **fields: Any) -> dict[str, Any]:
    return {"id": "resp_1", "object": "response", "status": "completed", "output": output, "usage": USAGE, **fields}


def streamed(*words: str, is_complete: bool = True) -> StubHandler:
    deltas = [{"type": "response.output_text.delta", "output_index": 0, "delta": word} for word in words]
    last = [{"type": "response.completed", "response": result(text("".join(words)))}] * is_complete
    return events({"type": "response.created", "response": result(status="in_progress")}, *deltas, *last)


@pytest.mark.parametrize(
    ("refusal", "plain_path"),
    [
        (rejection("Function tools with reasoning_effort are not supported. Use /v1/responses."), "chat/completions"),
        (rejection("This model is only supported in v1/responses.", 404), "responses"),
        (rejection("This model is only supported in v1/responses."), "responses"),
        (rejection("Tools with reasoning are only supported in the Responses API."), "chat/completions"),
        (whole(404, {"detail": "Not Found"}), "responses"),
    ],
)
async def test_rejection_switches_to_responses(refusal: StubHandler, plain_path: str) -> None:
    ok = whole(200, result(text("a")))
    async with endpoint(refusal, ok, ok, ok if plain_path == "responses" else completion("a")) as (stub, send):
        for request in (*[call(tools=[TOOL], reasoning_effort="high")] * 2, call()):
            assert json.loads((await send(request)).body)["choices"][0]["message"]["content"] == "a"
    paths = [one.path.removeprefix("/v1/") for one in stub.asked]
    assert paths == ["chat/completions", "responses", "responses", plain_path]
    assert stub.asked[1].json["reasoning"] == {"effort": "high"}
    assert stub.asked[1].json["tools"] == [{"type": "function", "strict": False, **TOOL["function"]}]
    assert stub.asked[1].json["store"] is False


async def test_missing_model_is_not_tried_at_responses() -> None:
    async with endpoint(rejection("The model does not exist.", 404)) as (stub, send):
        assert ((await send(call())).status, len(stub.asked)) == (404, 1)


async def test_tool_loop_returns_the_reasoning_unless_it_is_rejected() -> None:
    handlers = whole(200, result(REASONING, FUNCTION_CALL)), rejection("The encrypted content could not be verified.")
    async with endpoint(*handlers, whole(200, result(text("a"))), apis=["responses"]) as (stub, send):
        tools = [{"name": "look", "input_schema": {"type": "object"}}]
        response = await send(call("messages", tools=tools, max_tokens=1))
        assert (response.usage.prompt, response.usage.cached) == (9, 4)
        content = json.loads(response.body)["content"]
        assert content == [{"type": "tool_use", "id": "call_1", "name": "look", "input": {"a": 1}}]
        output = [{"type": "tool_result", "tool_use_id": "call_1", "content": "seen"}]
        turns = [{"role": "assistant", "content": content}, {"role": "user", "content": output}]
        assert (await send(call("messages", tools=tools, messages=turns))).status == 200
    assert stub.asked[0].json["max_output_tokens"] == 16
    assert stub.asked[1].json["input"][0] == REASONING
    assert [one["type"] for one in stub.asked[2].json["input"]] == ["function_call", "function_call_output"]


@pytest.mark.parametrize(("stop", "expected"), [("END", "one "), (["x", "ENDS"], "one END two"), (None, "one END two")])
async def test_stop_sequences_apply_across_deltas(stop: Any, expected: str) -> None:
    handlers = streamed("one E", "N", "D two"), whole(200, result(text("one END two")))
    async with endpoint(*handlers, apis=["responses"]) as (stub, send):
        response = await send(call(stream=True, stop=stop))
        choices = [one["choices"][0] for one in await read_events(response)]
        assert "".join(one["delta"].get("content", "") for one in choices) == expected
        assert (choices[-1]["finish_reason"], response.usage.completion) == ("stop", 5)
        assert json.loads((await send(call(stop=stop))).body)["choices"][0]["message"]["content"] == expected
        assert "stop" not in stub.asked[0].json


async def test_incomplete_output_is_reported() -> None:
    cut = result(text("a"), status="incomplete", incomplete_details={"reason": "max_output_tokens"})
    async with endpoint(whole(200, cut), streamed("a", is_complete=False), apis=["responses"]) as (_, send):
        assert json.loads((await send(call())).body)["choices"][0]["finish_reason"] == "length"
        with pytest.raises(RemoteError, match="before it was complete"):
            await (await send(call(stream=True))).read()
        with pytest.raises(InvalidInput, match="n: not supported"):
            await send(call(n=2))
