"""Translated streams satisfy the official SDKs' accumulators, and a failure never ends like a success."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from meshnode.errors import RemoteError
from tests.meshnode.models.provider_calls import call, endpoint, only_chat
from tests.meshnode.models.stub import chunk, events
from tests.meshnode.models.translation.vendor_streams import STREAMS, accumulate, candidate, fragment

TRANSLATIONS = [
    (name, api_format)
    for name in STREAMS
    for api_format in ("chat", "messages", "responses")
    if (name.split()[0], api_format) not in (("openai", "chat"), ("anthropic", "messages"))
]


@asynccontextmanager
async def translated(name, api_format, stream):
    api = name.split()[0]
    async with endpoint(api, only_chat(events(*stream)) if api == "openai" else events(*stream)) as (_, send):
        yield await send(call(api_format, stream=True, input="hi"))


@pytest.mark.parametrize(("name", "form"), TRANSLATIONS)
async def test_sdk_accumulates_the_stream(name, form) -> None:
    async with translated(name, form, STREAMS[name]) as response:
        assert await accumulate(form, await response.read()) == ("Hi", [("f", {"x": 1}), ("g", {})])


@pytest.mark.parametrize("ending", [[], [{"type": "error", "error": {"message": "out of memory"}}, "[DONE]"]])
@pytest.mark.parametrize(("name", "form"), TRANSLATIONS)
async def test_failed_stream_raises_without_closing_events(name, form, ending) -> None:
    received = bytearray()

    async def read() -> None:
        async with translated(name, form, [*STREAMS[name][:-1], *ending]) as response:
            async for piece in response.chunks:
                received.extend(piece)

    with pytest.raises(RemoteError, match="out of memory" if ending else "stream"):
        await read()
    assert b"Hi" in received
    assert not [end for end in (b"[DONE]", b"message_stop", b"response.completed") if end in received]


@pytest.mark.parametrize(("form", "reason"), [("chat", b"content_filter"), ("messages", b"refusal")])
async def test_blocked_prompt_is_reported(form, reason) -> None:
    async with translated("gemini", form, [{"promptFeedback": {"blockReason": "SAFETY"}}]) as response:
        assert reason in await response.read()


@pytest.mark.parametrize(
    ("name", "stream"),
    [
        ("gemini", [candidate({"text": "Hi"}), candidate(finishReason="MALFORMED_FUNCTION_CALL")]),
        ("openai", [fragment(0, "{oops", "f", id="a"), chunk()]),
    ],
)
async def test_malformed_tool_call_is_an_error(name, stream) -> None:
    async with translated(name, "messages", stream) as response:
        with pytest.raises(RemoteError):
            await response.read()
