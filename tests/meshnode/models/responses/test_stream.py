"""Piping a stream: no task wakes for a chunk, backpressure reaches the server, and skipping parses changes nothing."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.errors import MeshError, RemoteError
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.providers.http_responses import streamed_response
from meshnode.models.request_types import Answer
from meshnode.models.responses import status as response_status
from meshnode.models.responses.sources import PAUSE_BYTES, PushSource
from meshnode.models.responses.status import StreamStatus
from meshnode.models.translation.stream import event_of


def chat(index: int = 0, text: str = "x", **fields) -> dict:
    return {"choices": [{"index": index, "delta": {"content": text}, "finish_reason": None, **fields}], "usage": None}


TOKEN = event_of(chat())
USAGE = event_of({"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 4}})
END = event_of(chat(finish_reason="stop")) + USAGE + b"data: [DONE]\n\n"
PAYLOADS = [
    *(chat(index, finish_reason=reason) for index in (0, 1, 10) for reason in (None, "stop", "error")),
    chat(text='"error": "finish_reason": "stop"'),
    chat(error={"message": "no"}),
    {**chat(), "error": None},
    {"error": {"message": "no"}},
    {"object": "error", "message": "no"},
    *({"candidates": [{"index": index, "finishReason": reason}]} for index in (0, 1) for reason in (None, "STOP")),
    {"promptFeedback": {"blockReason": "SAFETY"}},
    *({"type": f"content_block_{kind}", "index": 1} for kind in ("start", "delta", "stop")),
    *({"type": kind} for kind in ("ping", "error", "message_start", "message_stop")),
    *({"type": f"response.{kind}"} for kind in ("output_text.delta", "output_item.added", "completed", "failed")),
    {"status": "failed"},
]
EVENTS = [
    *map(event_of, PAYLOADS),
    *(f"data:{json.dumps(payload)}\r\n\r\n".encode() for payload in PAYLOADS),
    *(b"data: [DONE]\n\n", b": ping\n\n", b"error: no\n\n", b"event: error\ndata: no\n\n"),
]


async def started(producer: Mock | None = None) -> tuple[PushSource, Answer]:
    source = PushSource(producer or Mock())
    source.feed(TOKEN)
    return source, await streamed_response(UpstreamResponse(200, {}, None, source))


async def test_tokens_are_written_in_the_callback_without_parsing(monkeypatch: pytest.MonkeyPatch) -> None:
    source, response = await started()
    written, settled = [], []
    response.when_read(lambda error, usage: settled.append((error, usage.completion)))
    piping = asyncio.create_task(response.chunks.pipe(lambda chunk: written.append(chunk) or True))
    await asyncio.sleep(0)
    with monkeypatch.context() as patch:
        patch.setattr(response_status, "data_of", None)
        patch.setattr("meshnode.models.responses.token_usage.data_of", None)
        for part in (TOKEN, TOKEN[:9], TOKEN[9:]):
            source.feed(part)
    assert (written, response.usage.completion) == ([TOKEN] * 3, 3)
    source.feed(END)
    source.end()
    await piping
    assert (written[-1], settled) == (END, [(None, 4)])


async def test_a_full_writer_pauses_the_server_and_loses_nothing() -> None:
    producer, drained, written = Mock(), asyncio.Event(), []
    source, response = await started(producer)

    async def drain() -> None:
        if len(written) == 2:
            await drained.wait()

    piping = asyncio.create_task(response.chunks.pipe(lambda chunk: written.append(chunk) or len(written) != 2, drain))
    await asyncio.sleep(0)
    source.feed(TOKEN)
    await asyncio.sleep(0)
    buffered = 1
    while source.feed(TOKEN):
        buffered += 1
    assert (len(written), buffered) == (2, PAUSE_BYTES // len(TOKEN) + 1)
    drained.set()
    await asyncio.sleep(0)
    producer.resume.assert_called_once()
    source.feed(END)
    source.end()
    await piping
    assert b"".join(written) == TOKEN * (2 + buffered) + END


async def test_an_error_event_fails_the_pipe_and_aborts_the_server() -> None:
    producer, written, settled = Mock(), [], []
    source, response = await started(producer)
    response.when_read(lambda error, _: settled.append(error))
    piping = asyncio.create_task(response.chunks.pipe(lambda chunk: written.append(chunk) or True))
    await asyncio.sleep(0)
    error = event_of({"error": {"message": "out of memory"}})
    source.feed(error + END)
    source.feed(END)
    with pytest.raises(RemoteError, match="out of memory") as raised:
        await piping
    assert (written, settled) == ([TOKEN, error], [raised.value])
    producer.abort.assert_called_once()


async def test_a_plugin_can_wrap_a_stream() -> None:
    source, response = await started()
    settled = []
    response.when_read(lambda error, _: settled.append(error))

    async def upper(chunks):
        async for chunk in chunks:
            yield chunk.upper()

    response.through(upper)
    source.feed(END)
    source.end()
    assert (await response.read(), settled) == ((TOKEN + END).upper(), [None])


@pytest.mark.parametrize("first", [chat(), chat(1), {"type": "content_block_delta"}, {"candidates": [{}]}])
def test_skipping_the_parse_never_changes_the_status(first: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    def statuses() -> list[dict]:
        found = []
        for second in EVENTS:
            status = StreamStatus()
            status.update(event_of(first))
            status.update(second)
            found.append(vars(status))
        return found

    skipping = statuses()
    monkeypatch.setattr(response_status, "_DELTA_STARTS", ())
    assert skipping == statuses()


@given(st.lists(st.sampled_from(EVENTS), max_size=6), st.integers(1, 300), st.integers(0, 5))
def test_piping_any_split_of_a_stream_equals_reading_it_whole(events: list[bytes], size: int, cut: int) -> None:
    body = b"".join(events)[: -cut or None]

    async def outcome(parts: list[bytes], is_piped: bool) -> tuple:
        source, answer = await started()
        written = []

        async def read() -> None:
            async for chunk in answer.chunks:
                written.append(chunk)  # noqa: PERF401 - the chunks before an error count

        work = answer.chunks.pipe(lambda chunk: written.append(chunk) or len(written) % 3 > 0) if is_piped else read()
        reading = asyncio.create_task(work)
        for part in parts:
            await asyncio.sleep(0)
            source.feed(part)
        source.end()
        try:
            await reading
        except MeshError as error:
            written.append(str(error).encode())
        return b"".join(written), answer.usage

    split = [body[at : at + size] for at in range(0, len(body), size)]
    assert asyncio.run(outcome(split, True)) == asyncio.run(outcome([body], False))
