"""Streamed responses in each vendor's format, and their reading by the vendor's SDK."""

from __future__ import annotations

import json

from tests.meshnode.models.provider_calls import MESSAGE
from tests.meshnode.models.stub import Stub, chunk, whole
from tests.support.lazy import anthropic, openai


def delta(**fields):
    return chunk(choices=[{"index": 0, "delta": fields}])


def fragment(index, arguments, name=None, **fields):
    return delta(tool_calls=[{"index": index, "function": {"name": name, "arguments": arguments}, **fields}])


def block(index, start, *deltas):
    yield {"type": "content_block_start", "index": index, "content_block": start}
    yield from ({"type": "content_block_delta", "index": index, "delta": one} for one in deltas)
    yield {"type": "content_block_stop", "index": index}


def candidate(*parts, **fields):
    return {"candidates": [{"content": {"parts": list(parts)}, **fields}]}


OPENING = [delta(reasoning_content="Hmm."), chunk("Hi")]
#: Each stream has reasoning, the text "Hi", and the calls f(x=1) and g(). Only its last event completes it.
STREAMS = {
    "openai interleaved": [
        *OPENING,
        fragment(0, '{"x"', "f", id="a"),
        fragment(1, "", "g", id="b"),
        fragment(0, ":1}"),
        chunk(),
    ],
    "openai same index": [*OPENING, fragment(0, '{"x":1}', "f", id="a"), fragment(0, "{}", "g", id="b"), chunk()],
    "openai no ids": [*OPENING, fragment(0, '{"x":1}', "f"), fragment(0, "{}", "g"), chunk()],
    "anthropic": [
        {"type": "message_start", "message": {**MESSAGE, "content": [], "stop_reason": None}},
        *block(
            0,
            {"type": "thinking", "thinking": ""},
            {"type": "thinking_delta", "thinking": "Hmm."},
            {"type": "signature_delta", "signature": "s"},
        ),
        *block(1, {"type": "redacted_thinking", "data": "d"}),
        *block(2, {"type": "text", "text": ""}, {"type": "text_delta", "text": "Hi"}),
        *block(
            3,
            {"type": "tool_use", "id": "a", "name": "f", "input": {}},
            {"type": "input_json_delta", "partial_json": '{"x":1}'},
        ),
        *block(
            4,
            {"type": "tool_use", "id": "b", "name": "g", "input": {}},
            {"type": "input_json_delta", "partial_json": ""},
        ),
        {"type": "message_delta", "delta": {"stop_reason": "tool_use"}, "usage": {"output_tokens": 7}},
        {"type": "message_stop"},
    ],
    "gemini": [
        candidate({"text": "Hmm.", "thought": True}, {"text": "Hi"}),
        candidate({"functionCall": {"name": "f", "args": {"x": 1}}, "thoughtSignature": "s"}),
        candidate({"functionCall": {"name": "g"}}),
        candidate(finishReason="STOP"),
    ],
}


async def accumulate(api_format: str, body: bytes):
    """Read a stream with its vendor's SDK, and return the text and the tool calls."""
    sdk = anthropic.AsyncAnthropic if api_format == "messages" else openai.AsyncOpenAI
    async with (
        Stub(whole(200, body, {"content-type": "text/event-stream"})) as stub,
        sdk(base_url=stub.base, api_key="made-up") as client,
    ):
        if api_format == "messages":
            async with client.messages.stream(model="m", messages=[], max_tokens=9) as stream:
                message = await stream.get_final_message()
                assert message.stop_reason == "tool_use"
                return await stream.get_final_text(), [(one.name, one.input) for one in message.content[-2:]]
        if api_format == "chat":
            async with client.chat.completions.stream(model="m", messages=[]) as stream:
                message = (await stream.get_final_completion()).choices[0].message
            assert message.role == "assistant"
            text, calls = message.content, [one.function for one in message.tool_calls]
        else:
            async with client.responses.stream(model="m", input="hi") as stream:
                response = await stream.get_final_response()
            text, calls = response.output_text, response.output[-2:]
    return text, [(one.name, json.loads(one.arguments)) for one in calls]
