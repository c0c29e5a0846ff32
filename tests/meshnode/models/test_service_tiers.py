"""Service tiers: their prices, their translation, and their separation at an endpoint."""

import asyncio
import json

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshTimeout, Overloaded
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.limits.prices import price_of
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.reservations import Reservations
from meshnode.models.limits.token_estimator import TokenEstimator
from meshnode.models.middleware.single_flight import key_of
from meshnode.models.request_types import Answer, Call, Usage, UsageDetails
from meshnode.models.translation import anthropic_to_chat, chat_to_gemini, chat_to_responses
from tests.meshnode.models.clock import run
from tests.meshnode.models.limits.response_cost import usd

HELLO = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
MILLION = 1_000_000


def call(form="chat", *, stream=False, **fields):
    return Call("gpt-6.1-sol", form, json.dumps(HELLO | fields).encode(), stream)


@pytest.mark.parametrize(
    ("model", "tier", "factor"),
    [
        ("gpt-6.1-sol", "ultrafast", 6),
        ("gpt-6.1-sol", "a-new-tier", 6),
        ("gpt-6.1-sol", "priority", 2),
        ("gpt-6.1-sol", "scale", 1),
        ("gpt-5-nano", "priority", 2.5),
        ("gpt-6.2-sol", "flex", 1),
        ("claude-sonnet-5-5", "priority", 1),
        ("gemini-3.5-flash", "flex", 0.5),
        ("gemini-3.1-pro-preview", "flex", 0.5),
        ("gemini-3.1-pro-preview", "priority", 1.8),
    ],
)
def test_a_tier_without_listed_rates_is_not_undercharged(model, tier, factor):
    body = {"usage": {"input_tokens": 1000, "output_tokens": 1000}}
    for settings in ({}, {"price_input": 3.0, "price_output": 7.0}):
        assert usd(model, body | {"service_tier": tier}, **settings) == pytest.approx(
            factor * usd(model, body, **settings)
        )


def test_cache_rates_without_a_listed_price():
    details = {"cache_write_tokens": 1000, "cache_write_tokens_details": {"ttl_12h_tokens": 600}}
    body = {"usage": {"input_tokens": 1000, "input_tokens_details": details}}
    assert usd("gpt-6.1-sol", body) * MILLION == pytest.approx(600 * 5 + 400 * 2.5)
    assert usd("gpt-6.1-sol", body | {"service_tier": "flex"}) * MILLION == pytest.approx(600 * 2.5 + 400 * 1.25)
    gemini = price_of("gemini-3.1-pro-preview", ModelSettings())
    assert gemini.of(Usage(1000, 0, 1000, details=UsageDetails(tier="flex"))) == gemini.of(Usage(1000, 0, 1000))


@pytest.mark.parametrize(
    "fields", [{"service_tier": "ultrafast"}, {"serviceTier": "PRIORITY"}, {"prompt_cache_options": {"ttl": "12h"}}]
)
def test_a_more_expensive_request_reserves_more(fields):
    reservations = Reservations(price_of("gpt-6.1-sol", ModelSettings()), TokenEstimator("openai"))
    plain, dearer = (profile_of(call(max_tokens=1, user="x" * 999, **one)) for one in ({}, fields))
    assert reservations.estimate(dearer) > 1.8 * reservations.estimate(plain)


def test_tiers_and_breakpoints_survive_translation():
    flex, mark = HELLO | {"service_tier": "flex"}, {"prompt_cache_breakpoint": {"mode": "explicit"}}
    assert chat_to_gemini.to_gemini(flex, "gemini-3.5-flash")["serviceTier"] == "flex"
    assert anthropic_to_chat.to_chat(flex)["service_tier"] == "flex"
    assert anthropic_to_chat.to_chat(HELLO | {"service_tier": "standard_only"})["service_tier"] == "default"
    marked = flex | {"messages": [{"role": "user", "content": [{"type": "text", "text": "hi", **mark}]}]}
    translated = chat_to_responses.to_responses(marked)
    assert translated["service_tier"] == "flex"
    assert translated["input"][0]["content"] == [{"type": "input_text", "text": "hi", **mark}]


def test_a_changed_request_shares_the_response_of_its_original():
    changed = Call("gpt-6.1-sol", "chat", call(service_tier="flex").body, original_body=call().body)
    assert key_of(changed, b"") == key_of(call(), b"")


def endpoint_with(server, monkeypatch):
    monkeypatch.setattr("meshnode.models.endpoints.local.backend_of", lambda *_: server)
    return Endpoint("gpt-6.1-sol", ModelSettings(parallel=1), "node", lambda: None)


def test_flex_refusals_do_not_stall_standard_requests(monkeypatch):
    async def server(request):
        return Answer(429, b"{}", headers={"retry-after-ms": "9000"}) if request.tier else Answer(200, b"{}")

    async def main():
        endpoint = endpoint_with(server, monkeypatch)
        assert (await endpoint.answer(call(service_tier="flex"))).status == 429
        with pytest.raises(Overloaded):
            await endpoint.answer(call(service_tier="flex"))
        assert ((await endpoint.answer(call())).status, endpoint.state) == (200, "ok")

    run(main())


@pytest.mark.parametrize("stream", [False, True])
def test_only_flex_may_be_queued_for_15_minutes(monkeypatch, stream):
    async def server(_):
        await asyncio.sleep(900)
        return Answer(200, b"{}")

    async def main():
        endpoint = endpoint_with(server, monkeypatch)
        flex = asyncio.ensure_future(endpoint.answer(call(stream=stream, service_tier="flex")))
        with pytest.raises(MeshTimeout):
            await endpoint.answer(call(stream=stream))
        assert (await flex).status == 200

    run(main())
