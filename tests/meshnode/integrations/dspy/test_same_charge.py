"""A vendor's response costs the same through the gateway and through an ordinary `dspy.LM`, which reserves as much."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, NamedTuple

import dspy
import pytest

from meshnode import usage
from meshnode.integrations.dspy.recording import MetricsUsageTracker
from meshnode.models.limits.prices import cost_of
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.request_types import Call
from meshnode.models.responses.token_usage import usage_in
from tests.meshnode.integrations.dspy.direct_requests import meter_on
from tests.meshnode.models.stub import Stub, chunk, events, whole
from tests.support.model_mesh import mesh

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore")]

TOKENS = {"input_tokens": 1000, "output_tokens": 100}


def chat(counters: dict[str, Any], **fields: Any) -> tuple[Any, list[Any]]:
    """Return a response and its stream, as do the next three."""
    counters = {"prompt_tokens": 1000, "completion_tokens": 100, **counters}
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "yes"}}
    body = {"id": "1", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice], "usage": counters}
    return body | fields, [chunk("yes"), chunk(), {**chunk(), "choices": [], "usage": counters, **fields}, "[DONE]"]


def responses(counters: dict[str, Any], *items: Any, **fields: Any) -> tuple[Any, list[Any]]:
    content = [{"type": "output_text", "text": "yes", "annotations": []}]
    output = [*items, {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content}]
    body = {"id": "r", "object": "response", "created_at": 1, "model": "m", "status": "completed", "output": output}
    body |= {"usage": TOKENS | counters, **fields}
    delta = {"type": "response.output_text.delta", "output_index": len(items), "content_index": 0, "delta": "yes"}
    return body, [delta, {"type": f"response.{body['status']}", "response": body}]


def messages(counters: dict[str, Any]) -> tuple[Any, list[Any]]:
    body = {"id": "1", "type": "message", "role": "assistant", "model": "m", "usage": TOKENS | counters}
    return body | {"content": [{"type": "text", "text": "yes"}], "stop_reason": "end_turn"}, [
        {"type": "message_start", "message": body | {"content": [], "usage": body["usage"] | {"output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "yes"}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 100}},
        {"type": "message_stop"},
    ]


def gemini(counters: dict[str, Any], **fields: Any) -> tuple[Any, list[Any]]:
    candidate = {"content": {"role": "model", "parts": [{"text": "yes"}]}, "finishReason": "STOP", **fields}
    body = {"candidates": [candidate], "usageMetadata": {"promptTokenCount": 1000, "candidatesTokenCount": 100}}
    body["usageMetadata"] |= counters
    return body, [body]


class Case(NamedTuple):
    model: str
    form: Any
    response: tuple[Any, list[Any]]
    options: Mapping[str, Any] = MappingProxyType({})


GPT, CLAUDE, GEMINI = "openai/gpt-4o", "anthropic/claude-opus-4-6", "gemini/gemini-2.5-flash"
PRIORITY = {"service_tier": "priority"}
AUDIO = {"prompt_tokens_details": {"audio_tokens": 600}, "completion_tokens_details": {"audio_tokens": 50}}
WRITES = {"cache_creation_input_tokens": 900, "cache_creation": {"ephemeral_1h_input_tokens": 600}}
SEARCH = {"type": "web_search_call", "id": "s", "status": "completed", "action": {"type": "search", "query": "q"}}
FAILED = {"status": "failed", "error": {"code": "server_error", "message": "oops"}}
CASES = {
    "tier": Case(GPT, "chat", chat({}, **PRIORITY), PRIORITY),
    "tier-in-response": Case(GPT, "chat", chat({}, **PRIORITY)),
    "tier-in-request": Case(GPT, "chat", chat({}), PRIORITY),
    "flex": Case("openai/gpt-5", "chat", chat({}, service_tier="flex"), {"service_tier": "flex", "max_tokens": 16000}),
    "cache-reads": Case(GPT, "chat", chat({"prompt_tokens_details": {"cached_tokens": 800}})),
    "audio": Case("openai/gpt-4o-audio-preview", "chat", chat(AUDIO)),
    "reasoning-in-total": Case(GPT, "chat", chat({"total_tokens": 1500})),
    "responses": Case(GPT, "responses", responses({}, SEARCH, **PRIORITY), PRIORITY),
    "failed-response": Case(GPT, "responses", responses({}, **FAILED, **PRIORITY)),
    "cache-lifetimes": Case(CLAUDE, "messages", messages(WRITES | {"cache_read_input_tokens": 5000})),
    "long-context": Case("anthropic/claude-sonnet-4-5", "messages", messages({"cache_read_input_tokens": 300_000})),
    "fast-in-the-us": Case(CLAUDE, "messages", messages({"speed": "fast", "inference_geo": "us"})),
    "server-tools": Case(CLAUDE, "messages", messages({"server_tool_use": {"web_search_requests": 3}})),
    "compaction": Case(CLAUDE, "messages", messages({"iterations": [{"type": "compaction", **TOKENS}]})),
    "grounding": Case(
        GEMINI, "gemini", gemini({"thoughtsTokenCount": 400}, groundingMetadata={"webSearchQueries": ["q"]})
    ),
}


class Sink:
    """Stands in for the stream of `dspy.streamify`."""

    async def send(self, _: Any) -> None:
        pass


async def request(lm: Any, mode: str) -> None:
    import anyio

    is_async, stream = mode.startswith("async"), Sink() if mode.endswith("stream") else None
    with dspy.context(send_stream=stream, usage_tracker=MetricsUsageTracker()):
        await (lm.acall("Why?") if is_async else anyio.to_thread.run_sync(lm, "Why?"))


def ordinary(case: Case, stub: Stub, engine: str) -> Any:
    options = {"max_tokens": 200, "model_type": "responses" if case.form == "responses" else "chat", **case.options}
    base = stub.base.removesuffix("/v1") if (engine, case.form) == ("litellm", "messages") else stub.base
    return dspy.LM(case.model, api_base=base, api_key="made-up", engine=engine, cache=False, num_retries=0, **options)


@pytest.mark.parametrize("engine", ["lm15", pytest.param("litellm", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", CASES)
async def test_a_response_costs_the_same_either_way(name: str, engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    case = CASES[name]
    body, stream = case.response

    async def vendor(asked: Any, write: Any) -> None:
        await (events(*stream) if asked.json.get("stream") or "alt=sse" in asked.path else whole(200, body))(
            asked, write
        )

    monkeypatch.setenv("VENDOR_KEY", "made-up")
    api, _, upstream = case.model.partition("/")
    async with (
        Stub(vendor, keeps_alive=False) as stub,
        mesh({"m": {"base": stub.base, "api": api, "model": upstream, "key_env": "VENDOR_KEY"}}) as (node,),
    ):
        sent = {"model": "m", "max_tokens": 200, "messages": [{"role": "user", "content": "Why?"}], **case.options}
        if case.form == "responses":
            sent = {"model": "m", "input": "Why?", **case.options}
        await node.models.ask(Call("m", "chat" if case.form == "gemini" else case.form, json.dumps(sent).encode()))
        totals = node.models.spending.totals
        expected = totals["m"].money // len(stub.asked)
        assert expected > 0

        meter_on(node, monkeypatch)
        lm, charges, costs = ordinary(case, stub, engine), {}, {}
        for mode in ("sync", "async", "sync stream", "async stream"):
            before = totals[case.model].money if case.model in totals else 0
            usage.counted_also.set(tally := usage.Tally())
            with suppress(dspy.LMError):  # a response is billed even if it has failed, or DSPy cannot read it
                await request(lm, mode)
            charges[mode] = totals[case.model].money - before
            costs[mode] = round(sum(cost_of(use) for use in tally.take()) * 1e9)  # as `Optimize` counts
        assert charges == costs == dict.fromkeys(charges, expected)


REQUESTS = {
    "tier": (CASES["tier"], PRIORITY),
    "tier-of-responses": (CASES["responses"], PRIORITY),
    "anthropic's-own-limit": (CASES["server-tools"], {"max_tokens": None}),
    "cached-for-an-hour": (CASES["server-tools"], {"prompt_cache": dspy.lm15.CacheConfig(retention="long")}),
    "gemini": (CASES["grounding"], {}),
    "fast-in-the-us": (CASES["fast-in-the-us"], {"speed": "fast", "inference_geo": "us"}),
    "web-search": (CASES["tier"], {"web_search_options": {}}),
    "extra-body": (CASES["tier"], {"extra_body": PRIORITY}),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_the_reservation_is_for_the_request_as_sent(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    case, options = REQUESTS[name]
    async with Stub(whole(200, case.response[0]), keeps_alive=False) as stub, mesh({}) as (node,):
        admitted = meter_on(node, monkeypatch)
        await request(ordinary(case._replace(options=options), stub, "auto"), "sync")
    reserved, sent = profile_of(admitted[0]), profile_of(Call("m", case.form, stub.asked[0].body))
    assert reserved.text_bytes == pytest.approx(sent.text_bytes, abs=100)
    reserved.text_bytes = sent.text_bytes
    assert reserved == sent


@pytest.mark.parametrize("prices", [{}, {"price_input": 1, "price_output": 2}])
async def test_a_node_without_the_endpoint_derives_the_same_cost(prices: dict[str, float]) -> None:
    """A job's clients price the responses of its gateway in this way, which may be replayed."""
    body, _ = chat({"prompt_tokens_details": {"cached_tokens": 800}}, **PRIORITY)
    async with Stub(whole(200, body)) as stub, mesh({"gpt-4o": {"base": stub.base, **prices}}, {}) as (_, client):
        response = await client.models.ask(Call("gpt-4o", "chat", b'{"messages": []}'))
        derived = client.models.known_price_of("gpt-4o", usage_in(response.body))
    assert derived == pytest.approx(response.usage.money / 1e9)
