"""A stream that never reports its usage is charged what was seen plus a generous estimate, not its reservation."""

import json

import pytest
from msgspec.structs import replace

from consensus.machines.ledger import NANO
from meshnode.errors import MeshError
from meshnode.models.limits import abandoned_requests
from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.limits.token_estimator import TokenEstimator
from meshnode.models.node_services import DirectRequest, Settlement
from meshnode.models.request_types import Call, Origin, Usage
from tests.meshnode.models.stub import Stub, chunk, completion, events, silence
from tests.support.model_mesh import mesh
from tests.support.waiting import until

LIMIT = 128_000
ASSUMED = 4096
TOKEN_USD = 15e-6
TEXT = "word" * 500
MESSAGE_START = {"type": "message_start", "message": {"usage": {"input_tokens": 10, "output_tokens": 1}}}
TEXT_DELTA = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": TEXT}}
GEMINI_DELTA = {
    "candidates": [{"content": {"parts": [{"text": TEXT}]}}],
    "usageMetadata": {"promptTokenCount": 10, "candidatesTokenCount": 500},
}
#: The server's API, the request's format, and the events that begin a response of 500 tokens.
STREAMS = {
    "chat": ("openai", "chat", [chunk(TEXT)]),
    "responses": ("openai", "responses", [{"type": "response.output_text.delta", "delta": TEXT}]),
    "messages": ("anthropic", "messages", [MESSAGE_START, TEXT_DELTA]),
    "translated": ("anthropic", "chat", [MESSAGE_START, TEXT_DELTA]),
    "gemini": ("gemini", "chat", [GEMINI_DELTA]),
}
OVERLOADED = {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}


@pytest.fixture(autouse=True)
def short_reading(monkeypatch):
    monkeypatch.setattr(abandoned_requests, "STREAM_FINISH_S", 0.05)


def priced(stub, api="openai", price_input=0):
    return {"m": {"base": stub.base, "api": api, "price_input": price_input, "price_output": 15, "budget_usd": 5}}


def stream_call(form="chat", prompt="hi", **fields):
    messages = [{"role": "user", "content": prompt}]
    body = {"messages": messages, "max_tokens": LIMIT}
    if form == "responses":
        body = {"input": messages, "max_output_tokens": LIMIT}
    return Call("m", form, json.dumps({"model": "m", "stream": True, **body, **fields}).encode(), stream=True)


async def unconfirmed_usd(node):
    await until(lambda: node.models.spending.sums("model", 0), "the charge")
    (total,) = node.models.spending.sums("model", 0)
    assert total.reported == 0
    return total.cut_off / NANO


async def read_until_failure(node, call):
    with pytest.raises(MeshError):
        await (await node.models.own["m"].answer(call)).read()


@pytest.mark.parametrize("ending", ["error event", "disconnect", "closed by its client"])
@pytest.mark.parametrize("name", STREAMS)
async def test_each_format_is_charged_what_was_seen_and_an_estimate(name, ending):
    api, form, begun = STREAMS[name]

    async def stall(request, write):
        async def write_without_end(data):
            if data != b"0\r\n\r\n":
                await write(data)

        await events(*begun)(request, write_without_end)
        await silence(request, write)

    handlers = {"error event": events(*begun, OVERLOADED), "disconnect": events(*begun, pause_s=0.01, end=b"")}
    async with Stub(handlers.get(ending, stall)) as stub, mesh(priced(stub, api)) as (node,):
        response = await node.models.ask(stream_call(form))
        if ending in handlers:
            with pytest.raises(MeshError):
                await response.read()
        await response.aclose()
        assert await unconfirmed_usd(node) == pytest.approx((500 + ASSUMED) * TOKEN_USD, rel=0.01)


@pytest.mark.parametrize(
    ("begun", "fields", "tokens"),
    [
        ([], {}, ASSUMED),
        ([chunk(TEXT)] * 20, {}, 20_000),
        ([chunk(TEXT)], {"max_tokens": 300}, 300),
        ([chunk(TEXT)], {"web_search_options": {}}, 500 + ASSUMED),
    ],
    ids=["before any output", "long", "never above its limit", "server tools"],
)
async def test_the_estimate_follows_the_stream(begun, fields, tokens):
    role = chunk(choices=[{"index": 0, "delta": {"role": "assistant"}}])
    async with Stub(events(role, *begun, pause_s=0.001, end=b"")) as stub, mesh(priced(stub)) as (node,):
        await read_until_failure(node, stream_call(**fields))
        assert await unconfirmed_usd(node) == pytest.approx(tokens * TOKEN_USD, rel=0.01)


async def test_a_long_prompt_that_is_never_reported_is_estimated_generously():
    async with Stub(events(chunk("a"), OVERLOADED)) as stub, mesh(priced(stub, price_input=1)) as (node,):
        await read_until_failure(node, stream_call(prompt="word" * 250_000, max_tokens=1))
        assert await unconfirmed_usd(node) == pytest.approx(0.625, rel=0.01)


async def test_the_stream_of_an_ordinary_lm_is_estimated_too():
    async with mesh({"claude-sonnet-4-5": {"base": "http://127.0.0.1:1", "budget_usd": 5}}) as (node,):
        call = Call("claude-sonnet-4-5", "chat", json.dumps({"max_tokens": 64_000}).encode())
        admission = await node.models.direct.admit(DirectRequest(call))
        await admission.settle(Settlement(Usage(10, 500, estimated=True)))
        assert await unconfirmed_usd(node) == pytest.approx((500 + ASSUMED) * TOKEN_USD, rel=0.01)


async def test_only_the_callers_own_long_responses_raise_the_estimate():
    long = completion("a", usage={"prompt_tokens": 10, "completion_tokens": 8000})
    async with Stub(long, events(chunk(TEXT), OVERLOADED)) as stub, mesh(priced(stub)) as (node,):
        await node.models.ask(replace(stream_call(stream=False), stream=False, origin=Origin(user="alice")))
        for user in ("alice", "bob"):
            await read_until_failure(node, replace(stream_call(), origin=Origin(user=user)))
        charged = {one.name: round(one.cut_off / NANO / TOKEN_USD) for one in node.models.spending.sums("user", 0)}
        assert charged == {"alice": 500 + 8000, "bob": 500 + ASSUMED}


@pytest.mark.parametrize(("duration_s", "tokens"), [(300, 60_000), (3000, LIMIT)])
def test_the_duration_stands_for_hidden_reasoning(duration_s, tokens):
    profile = RequestProfile(100, max_output=LIMIT)
    assert TokenEstimator("openai").unfinished_output(profile, 10, 0, duration_s) == tokens
