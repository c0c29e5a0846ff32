"""An ordinary `dspy.LM` gets the same lowered output limits as a request to the gateway."""

import asyncio
import logging
from logging.handlers import BufferingHandler

import anyio
import dspy
import pytest

from consensus.machines.ledger import NANO
from meshnode.integrations import dspy_provider
from meshnode.models.request_types import Origin
from tests.meshnode.integrations.dspy.direct_requests import meter_on
from tests.meshnode.models.limits.budgets import LONGEST, set_budget
from tests.meshnode.models.limits.budgets import vendor as vendor
from tests.support.lazy import openai
from tests.support.model_mesh import mesh
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore")]


@pytest.fixture
async def node(monkeypatch):
    async with mesh({}) as (one,):
        meter_on(one, monkeypatch)
        monkeypatch.setattr(dspy_provider, "current_origin", lambda: Origin(run="r", program="p"))
        yield one


def lm_for(vendor, **options):
    options = {"max_tokens": LONGEST, "model_type": "chat", "cache": False, "num_retries": 0} | options
    return dspy.LM("openai/claude-sonnet-4-5", api_base=vendor.stub.base, api_key="made-up", **options)


async def ask_all(lm, lengths, is_async):
    calls = (lm.acall(f"{one}") if is_async else anyio.to_thread.run_sync(lm, f"{one}") for one in lengths)
    return [int(text.split()[1]) for (text,) in await asyncio.gather(*calls)]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("engine", ["lm15", pytest.param("litellm", marks=pytest.mark.slow)])
async def test_requests_run_together_and_a_cut_one_is_sent_again(node, vendor, engine, is_async):
    assert openai.OpenAI  # DSPy 3.4 fails to import LiteLLM unless this package is loaded
    lengths = [*[200] * 15, 40_000]
    await set_budget([node], 2, "program p")
    vendor.is_open.clear()
    answers = asyncio.create_task(ask_all(lm_for(vendor, engine=engine), lengths, is_async))
    await until(lambda: vendor.stub.in_flight == len(lengths), "all requests to be in flight")
    vendor.is_open.set()
    assert await answers == lengths
    assert vendor.cut > 0
    assert sum(one.money for one in node.models.spending.sums("run", 0)) == pytest.approx(vendor.usd * NANO)


async def test_a_response_that_the_budget_cuts_is_an_error_and_is_not_cached(node, vendor, monkeypatch):
    warnings = BufferingHandler(10)
    monkeypatch.setattr(logging.getLogger("dspy.clients.lm"), "handlers", [warnings])
    lm = lm_for(vendor, cache=True)
    await set_budget([node], 0.1, "program p")
    with pytest.raises(dspy.LMBillingError, match="output tokens that were left"):
        await lm.acall("9000")
    assert vendor.usd <= 0.1
    assert not warnings.buffer
    await set_budget([node], 0.5, "program p")
    assert await lm.acall("9000") == await lm.acall("9000") == ["has 9000 tokens"]
    assert len(vendor.stub.asked) == 2


@pytest.mark.parametrize("engine", ["lm15", pytest.param("litellm", marks=pytest.mark.slow)])
async def test_a_lowered_request_that_is_refused_is_sent_again_unchanged(node, vendor, engine):
    assert openai.OpenAI
    vendor.refuses = lambda limit: limit != LONGEST
    await set_budget([node], 2, "program p")
    assert await ask_all(lm_for(vendor, engine=engine), [200] * 8, is_async=True) == [200] * 8
    assert min(vendor.limits) < LONGEST


async def test_a_bad_request_gets_its_own_error_although_it_was_lowered(node, vendor):
    vendor.refuses = lambda limit: True
    await set_budget([node], 0.5, "program p")
    with pytest.raises(dspy.LMInvalidRequestError, match="not acceptable"):
        await lm_for(vendor).acall("200")
