"""A stream's failure reaches a command as its server has sent it, and is charged an estimate."""

import json

import httpx
import pytest

from meshnode.evaluation.spending import spent_on
from meshnode.jobs.attempt import UserShell
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from tests.meshnode.jobs.replay.conftest import RUN, chat
from tests.meshnode.jobs.replay.vendors import aws_chunk, aws_event, chunked, lines, post
from tests.meshnode.models.stub import Stub, chunk, events

EVENTS = "text/event-stream"
OVERLOADED = {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}
CHAT = {"model": "gpt-4o", "stream": True, "messages": [{"role": "user", "content": "hi"}]}
TEXT_DELTA = {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "word" * 10_000}}
BEDROCK = "/model/us.anthropic.claude-sonnet-4-5-20250929-v1%3A0/invoke-with-response-stream"
BEDROCK_FAILURE = [aws_chunk(TEXT_DELTA), aws_event("throttlingException", {"message": "no"}, header=":exception-type")]
AWS = "application/vnd.amazon.eventstream"


def data(*payloads):
    return [f"data: {json.dumps(one)}\n\n".encode() for one in payloads]


#: The path, request, content type and response of each API.
FAILURES = {
    "messages": (
        "/v1/messages",
        {**CHAT, "max_tokens": 9},
        EVENTS,
        [*data(TEXT_DELTA), b"event: error\n", *data(OVERLOADED)],
    ),
    "chat": ("/v1/chat/completions", CHAT, EVENTS, data(chunk("a"), {"error": {"message": "no"}})),
    "finish reason": (
        "/v1/chat/completions",
        CHAT,
        EVENTS,
        data(chunk("a"), chunk(choices=[{"index": 0, "delta": {}, "finish_reason": "error"}])),
    ),
    "responses": (
        "/v1/responses",
        {"model": "gpt-4o", "stream": True, "input": "hi"},
        EVENTS,
        data({"type": "response.output_text.delta", "delta": "a"}, {"type": "error", "code": "server_error"}),
    ),
    "bedrock": (BEDROCK, {"messages": []}, AWS, BEDROCK_FAILURE),
    "ollama": ("/api/chat", CHAT, "application/x-ndjson", lines({"message": {"content": "a"}}, {"error": "no"})),
}


@pytest.fixture(autouse=True)
def in_place(job):
    job.options = {"shell": UserShell({}, frozenset(), lambda _: None)}


async def test_each_vendors_error_event_arrives_unchanged(job):
    async with Stub() as vendor, job.attempt() as gateway:
        for name, (path, body, content_type, chunks) in FAILURES.items():
            vendor.answer_by(chunked(content_type, *chunks))
            response = await post(gateway, vendor.base.removesuffix("/v1") + path, body)
            assert (name, response.content) == (name, b"".join(chunks))
    assert (gateway.counts.succeeded, gateway.counts.failed) == (0, len(FAILURES))


async def test_the_error_event_of_a_meshs_model_arrives_unchanged(job):
    job.options = {}
    error = {"error": {"message": "no", "code": "bio_policy"}}  # an outage would restart the job instead
    job.server.answer_by(events(chunk("a"), error))
    async with job.attempt() as gateway:
        assert (await chat(gateway, stream=True)).content == b"".join(data(chunk("a"), error))


async def test_a_broken_connection_stays_broken_and_is_not_logged_as_a_bug(job, caplog):
    async with Stub(events(chunk("a"), pause_s=0.01, end=b"")) as vendor, job.attempt() as gateway:
        with pytest.raises(httpx.RemoteProtocolError):
            await post(gateway, f"{vendor.base}/chat/completions", CHAT)
    assert not [record for record in caplog.records if record.name.startswith("uvicorn")]


async def test_a_binary_stream_is_charged_twice_its_long_text(job):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 5))
    async with Stub(chunked(AWS, *BEDROCK_FAILURE)) as vendor, job.attempt() as gateway:
        await post(gateway, vendor.base.removesuffix("/v1") + BEDROCK, {"messages": [], "max_tokens": 64_000})
    assert (await spent_on(job.node.mesh, RUN)).unconfirmed_usd == pytest.approx(20_000 * 15e-6, rel=0.15)
