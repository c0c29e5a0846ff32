"""Costs of vendor responses, compared with genai-prices' calculator where it supports the case."""

from __future__ import annotations

import json
from typing import Any

import genai_prices
import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.core.config.vendors import VENDORS
from meshnode.models.limits.prices import price_of
from meshnode.models.responses.token_usage import usage_in
from tests.meshnode.models.limits.response_cost import usd

CHAT = {"prompt_tokens": 300_000, "completion_tokens": 1000}
TOKENS = {"input_tokens": 1000, "output_tokens": 100}
CLAUDE = "claude-sonnet-4-6"


@pytest.mark.parametrize("tier", ["default", "priority", "flex"])
@pytest.mark.parametrize("details", [{}, {"cached_tokens": 299_000}, {"cache_write_tokens": 100_000}])
def test_openai_tiers_and_long_context(tier: str, details: dict[str, int]) -> None:
    body = {"model": "gpt-6-sol", "service_tier": tier, "usage": {**CHAT, "prompt_tokens_details": details}}
    extracted = genai_prices.extract_usage(body, provider_id="openai", api_flavor="chat")
    expected = extracted.calc_price(price_context={"service_tier": tier}).total_price
    assert usd("gpt-6-sol", body) == pytest.approx(float(expected))


@pytest.mark.parametrize(
    "extra",
    [
        {"cache_read_input_tokens": 50_000},
        {"cache_creation_input_tokens": 50_000, "cache_creation": {"ephemeral_1h_input_tokens": 20_000}},
        {"server_tool_use": {"web_search_requests": 5}},
    ],
)
def test_anthropic_cache_and_searches(extra: dict[str, Any]) -> None:
    body = {"model": CLAUDE, "usage": {**TOKENS, **extra}}
    expected = genai_prices.extract_usage(body, provider_id="anthropic").calc_price().total_price
    assert usd(CLAUDE, body) == pytest.approx(float(expected))


def test_steps_outside_the_totals_are_priced_by_their_own_model() -> None:
    steps = [{"type": "message"}, {"type": "compaction"}, {"type": "advisor_message", "model": "claude-opus-5-5"}]
    total = usd(CLAUDE, {"usage": {**TOKENS, "iterations": [TOKENS | step for step in steps]}})
    assert total == pytest.approx(2 * usd(CLAUDE, {"usage": TOKENS}) + usd("claude-opus-5-5", {"usage": TOKENS}))


def test_reasoning_in_the_total_counts_and_repeated_cache_counters_do_not() -> None:
    counters = {"prompt_tokens": 100, "completion_tokens": 5, "total_tokens": 125, "cache_read_input_tokens": 90}
    assert usd("own", {"usage": counters}, price_input=1e6, price_output=2e6, price_cached=0) == 10 + 2 * 25


def test_incomplete_prices_do_not_make_tokens_free() -> None:
    body = {"usage": TOKENS}
    assert usd("own", body, price_input=1e6) == usd("own", body, price_output=1e6) == 1100
    parts = usd(CLAUDE, body, price_input=0), usd(CLAUDE, body, price_output=0)
    assert min(parts) > 0
    assert sum(parts) == pytest.approx(usd(CLAUDE, body))
    assert price_of("own", ModelSettings(price_cached=1)) is None


def test_open_model_has_a_price_only_at_a_known_host() -> None:
    assert price_of("openai/gpt-oss-120b", ModelSettings(base="http://127.0.0.1:8000/v1")) is None
    assert usd("openai/gpt-oss-120b", {"usage": TOKENS}, base="https://api.groq.com/openai/v1") > 0


def test_supplement_prices_models_that_the_list_lacks() -> None:
    assert usd("daybreak-blue-latest", {"usage": CHAT}) == pytest.approx(2.43)


@pytest.mark.parametrize("counters", [[], "many", {}, {"prompt_tokens": -5}, {"input_tokens": "7", "iterations": 3}])
def test_malformed_usage_counts_as_missing(counters: Any) -> None:
    assert usage_in(json.dumps({"usage": counters}).encode()) is None


@pytest.mark.parametrize("base", [None, "http://proxy.example/v1"])
@pytest.mark.parametrize(
    "name",
    [
        "deepseek/deepseek-chat",
        "groq/llama-3.3-70b-versatile",
        "openrouter/meta-llama/llama-3.3-70b-instruct",
        "together_ai/meta-llama/Llama-3.3-70B-Instruct-Turbo",
        "xai/grok-3",
    ],
)
def test_each_vendor_has_its_prices(name: str, base: str | None) -> None:
    vendor, _, model = name.partition("/")
    price = price_of(name, ModelSettings(model=model, base=base or VENDORS[vendor].compatible_base))
    assert price is not None
    assert price.output > 0
