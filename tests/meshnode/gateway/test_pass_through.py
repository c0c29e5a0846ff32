"""Untranslated routes, error events, cache headers and spans, as an HTTP client sees them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from meshnode import Config
from meshnode.models.gateway_address import GatewayAddress
from meshnode.node import Node
from tests.e2e.conftest import get
from tests.meshnode.models.stub import Stub, chunk, completion, events, whole

CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}


class Gateway(NamedTuple):
    client: httpx.AsyncClient
    stub: Stub
    node: Node


@pytest.fixture
async def gateway(tmp_path: Path) -> AsyncIterator[Gateway]:
    async with Stub(completion("hello")) as stub:
        file = tmp_path / "models.toml"
        file.write_text(f'[models.m]\nbase = "{stub.base}"\nmodel = "first"\n')
        models = {"claude": {"base": stub.base, "api": "anthropic"}, "group": {"any_of": ["m"]}}
        async with Node(Config(port=0, models=models, models_file=file, lm_cache=1 << 20)) as node:
            address = GatewayAddress.at(node.ready["http"], node.model_key)
            async with httpx.AsyncClient(
                base_url=address.base, headers={"x-api-key": address.key}, timeout=60
            ) as client:
                yield Gateway(client, stub, node)


async def test_completions_and_rerank(gateway: Gateway) -> None:
    client, stub, _ = gateway
    for path, fields, result in [
        ("completions", {"prompt": [[1, 2]], "echo": True, "logprobs": 1}, {"choices": [{"text": "a"}]}),
        ("rerank", {"query": "q", "documents": ["d"]}, {"results": [{"index": 0, "relevance_score": 0.5}]}),
    ]:
        stub.answer_by(whole(200, result))
        assert (await client.post(path, json={"model": "m", **fields})).json() == result
        assert (stub.asked[-1].path, stub.asked[-1].json) == (f"/v1/{path}", {"model": "first", **fields})
        rejected = await client.post(path, json={"model": "claude", **fields})
        assert rejected.status_code == 400
        assert f"/v1/{path}" in rejected.text


async def test_count_tokens_is_unmetered_and_marks_estimates(gateway: Gateway) -> None:
    client, stub, node = gateway
    stub.answer_by(whole(200, {"input_tokens": 7}), whole(404, b"Not Found"))
    counted = await client.post("messages/count_tokens?beta=true", json={**CHAT, "model": "claude"})
    assert (counted.json(), counted.headers.get("x-meshnode-estimated")) == ({"input_tokens": 7}, None)
    assert stub.asked[0].path == "/v1/messages/count_tokens"
    image = {"type": "image", "source": {"type": "base64", "data": "A" * 100_000}}
    body = {"model": "m", "messages": [{"role": "user", "content": [image]}]}
    estimated = await client.post("messages/count_tokens", json=body)
    assert 1000 < estimated.json()["input_tokens"] < 2000
    assert estimated.headers["x-meshnode-estimated"] == "true"
    assert not any(offer.answered for _, offer in node.models.offers())


async def test_failed_stream_ends_with_one_error_event(gateway: Gateway) -> None:
    client, stub, _ = gateway
    for ending, message in [([], "before it was complete"), ([{"error": {"code": "vendor"}}, "[DONE]"], "vendor")]:
        stub.answer_by(events(chunk("a"), *ending))
        text = (await client.post("chat/completions", json={**CHAT, "stream": True})).text
        assert text.count('"error"') == 1
        assert message in text.strip().splitlines()[-1]


async def test_cache_follows_the_upstream_model(gateway: Gateway) -> None:
    client, _, node = gateway

    async def marks(cache_control: str = "") -> set[str]:
        headers = {"cache-control": cache_control}
        bodies = [{**CHAT, "model": model, "temperature": 0} for model in ("m", "group")]
        responses = [await client.post("chat/completions", json=body, headers=headers) for body in bodies]
        return {response.headers["x-meshnode-cache"] for response in responses}

    assert [await marks(), await marks(), await marks("no-cache")] == [{"miss"}, {"hit"}, {"miss"}]
    file = node.config.models_file
    file.write_text(file.read_text().replace("first", "second"))
    await node.models.reload()
    assert [await marks(), await marks()] == [{"miss"}, {"hit"}]


async def test_span_records_the_error_and_joins_only_a_valid_trace(gateway: Gateway) -> None:
    client, stub, node = gateway
    stub.answer_by(whole(400, {"error": {"message": "no"}}))
    for trace, is_valid in [("ab" * 16, True), ("zz" * 16, False), ("0" * 32, False)]:
        await client.post("chat/completions", json=CHAT, headers={"traceparent": f"00-{trace}-{'cd' * 8}-01"})
        span = [span for span in node.spans.ring if span.name == "chat m"][-1]
        assert (span.error, span.trace == trace) == ("400", is_valid)


async def test_usage_of_a_failed_response_counts_as_spend(gateway: Gateway) -> None:
    client, stub, _ = gateway
    failure = {"error": {"code": 400, "message": "no"}, "usage": {"prompt_tokens": 9, "completion_tokens": 2}}
    stub.answer_by(whole(200, failure), events(failure), whole(200, {"error": failure["error"]}))
    for stream in (False, True, False):
        assert (await client.post("chat/completions", json={**CHAT, "stream": stream})).status_code == 400
    (spent,) = await asyncio.to_thread(get, gateway.node.ready["http"], "/models/spent", gateway.node.token)
    assert spent["calls"] == 2
