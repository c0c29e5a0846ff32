"""The mock vendor enforces the limits and keeps the bill by which budget tests judge the product."""

import math

import httpx
import pytest

from benchmarks.budgets.vendor import TOKENS_PER_EVENT, Vendor
from tests.support.waiting import until

CHAT = "/v1/chat/completions"
BODY = {"model": "gpt-4", "messages": [{"role": "user", "content": "Answer in 200 tokens."}]}


@pytest.fixture
async def vendor():
    async with Vendor(first_token_s=0, tokens_per_s=math.inf) as one:
        yield one


@pytest.fixture
async def client(vendor):
    async with httpx.AsyncClient(base_url=vendor.url, timeout=None, trust_env=False) as one:
        yield one


async def test_an_output_limit_counts_against_the_context_window_and_the_rate_limit(vendor, client):
    vendor.context_tokens = 8192
    vendor.tokens_per_minute = 8000
    for limit, status, text in [
        (8192, 400, "maximum context length"),
        (8000, 429, "Request too large"),
        (4000, 200, "stop"),
        (4000, 429, "Rate limit reached"),
        (None, 200, "stop"),
    ]:
        response = await client.post(CHAT, json=BODY | {"max_tokens": limit})
        assert (response.status_code, text in response.text, "max_tokens" in response.text) == (status, True, False)
    assert (vendor.output_tokens, vendor.rate_tokens) == (400, vendor.input_tokens + 4000)


@pytest.mark.parametrize(("hides", "reason"), [(False, "length"), (True, "tool_calls")])
async def test_a_cut_tool_call_can_be_reported_as_complete(vendor, client, hides, reason):
    vendor.hides_cut_tool_calls = hides
    response = await client.post(CHAT, json=BODY | {"max_tokens": 2, "tools": [{"type": "function"}]})
    (choice,) = response.json()["choices"]
    assert choice["message"]["tool_calls"][0]["function"]["arguments"] == '{"text": "a a '
    assert (choice["finish_reason"], vendor.cut) == (reason, 1)


async def test_a_closed_stream_is_billed_as_far_as_it_was_sent(vendor, client):
    vendor.may_finish.clear()
    async with client.stream("POST", CHAT, json=BODY | {"stream": True}):
        await until(lambda: vendor.output_tokens, "the first piece")
    await until(lambda: not vendor.in_flight, "the stream to end")
    assert vendor.output_tokens == TOKENS_PER_EVENT
