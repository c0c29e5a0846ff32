"""Signed reasoning returns to the vendor that produced it, and to no other."""

from __future__ import annotations

import json

import pytest

from meshnode.models.translation import chat_to_anthropic, chat_to_gemini
from meshnode.models.translation.recent_output import RecentOutput
from tests.meshnode.models.provider_calls import MESSAGE, call, endpoint, only_chat
from tests.meshnode.models.stub import whole

THINKING = {"type": "enabled", "budget_tokens": 1024}
BLOCK = {"type": "thinking", "thinking": "Hmm.", "signature": "REQUIRED"}
PART = {"functionCall": {"name": "look"}, "thoughtSignature": "REQUIRED"}
LOCAL = {"reasoning_content": "REQUIRED", "tool_calls": [{"id": "a", "function": {"name": "look"}}]}
UPSTREAMS = {
    "anthropic": whole(200, {**MESSAGE, "content": [BLOCK, *MESSAGE["content"]]}),
    "gemini": whole(200, {"candidates": [{"content": {"parts": [PART]}, "finishReason": "STOP"}]}),
    "openai": only_chat(whole(200, {"choices": [{"message": {"role": "assistant", **LOCAL}}]})),
}


async def first_turn(api, api_format):
    """Return the fields of a request that sends the first response back."""
    async with endpoint(api, UPSTREAMS[api]) as (_, send):
        response = json.loads((await send(call(api_format, input="hi", thinking=THINKING))).body)
    if api_format == "responses":
        return {"input": response["output"]}
    return {"messages": [response["choices"][0]["message"] if api_format == "chat" else response]}


async def second_turn(api, api_format, fields, handler=None):
    async with endpoint(api, handler or UPSTREAMS[api]) as (stub, send):
        await send(call(api_format, thinking=THINKING, **fields))
        return stub.asked[-1].body.decode()


@pytest.mark.parametrize("form", ["chat", "messages", "responses"])
@pytest.mark.parametrize("api", UPSTREAMS)
async def test_another_node_can_continue_the_tool_loop(api, form, monkeypatch) -> None:
    fields = await first_turn(api, form)
    for module in (chat_to_anthropic, chat_to_gemini):
        monkeypatch.setattr(module, "recent_output", RecentOutput())
    assert "REQUIRED" in await second_turn(api, form, fields)


@pytest.mark.parametrize("api", ["anthropic", "gemini"])
async def test_client_may_return_only_the_standard_fields(api) -> None:
    (tool_call,) = (await first_turn(api, "chat"))["messages"][0]["tool_calls"]
    message = {"role": "assistant", "tool_calls": [{"id": tool_call["id"], "function": tool_call["function"]}]}
    assert "REQUIRED" in await second_turn(api, "chat", {"messages": [message]})


async def test_tool_loop_can_move_to_another_vendor() -> None:
    fields = await first_turn("openai", "messages")
    assert "thinking" not in await second_turn("anthropic", "messages", fields)
    assert chat_to_gemini.NO_SIGNATURE in await second_turn("gemini", "messages", fields)
    sent = await second_turn("openai", "responses", await first_turn("anthropic", "responses"), whole(200, {}))
    assert [item["type"] for item in json.loads(sent)["input"]] == ["message", "function_call"]


def test_recent_output_evicts_the_least_recently_used() -> None:
    store = RecentOutput(max_bytes=3000)
    for key in "abbc":
        store.put(key, key * 1000)
        store.get("a")
    assert [key for key in "abc" if store.get(key)] == ["a", "c"]
