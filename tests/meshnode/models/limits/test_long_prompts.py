"""A long prompt is estimated only if its bound does not fit, and passes a budget by part of one request at most."""

import asyncio
import json
import random

import pytest

from meshnode.models.request_types import Call, Origin
from tests.meshnode.models.limits.budgets import PATIENT, set_budget
from tests.meshnode.models.stub import Stub, completion
from tests.support.model_mesh import mesh

INPUT_USD = 3e-6
OUTPUT_USD = 15e-6
OUTPUT_TOKENS = 100
BYTES = 200_000
BOUND_USD = BYTES * INPUT_USD


class Vendor:
    """Bills a prompt by its bytes. cached: the part of each prompt after the first that costs a tenth."""

    def __init__(self):
        self.tokens_per_byte = 0.25
        self.cached = 0.0
        self.bills = []
        self.peak = 0
        self.stub = Stub(self._respond, keeps_alive=False)

    @property
    def models(self):
        prices = {"price_input": 3, "price_output": 15, "price_cached": 0.3}
        return {"gpt": {"base": self.stub.base, "parallel": 200, **prices}}

    async def _respond(self, request, write):
        prompt = int(len(request.json["messages"][0]["content"]) * self.tokens_per_byte)
        cached = int(prompt * self.cached) if self.bills else 0
        self.bills.append((prompt - 0.9 * cached) * INPUT_USD + OUTPUT_TOKENS * OUTPUT_USD)
        self.peak = max(self.peak, self.stub.in_flight)
        usage = {"prompt_tokens": prompt, "completion_tokens": OUTPUT_TOKENS}
        await completion("ok", usage={**usage, "prompt_tokens_details": {"cached_tokens": cached}})(request, write)


@pytest.fixture
async def vendor():
    one = Vendor()
    async with one.stub:
        yield one


async def status_of(node, *, size=BYTES, run="r", max_tokens=1000):
    content = str(random.random()).ljust(size, "x")
    body = {"model": "gpt", "messages": [{"role": "user", "content": content}], "max_tokens": max_tokens}
    response = await node.models.ask(Call("gpt", "chat", json.dumps(body).encode(), origin=Origin(run=run)))
    return response.status


async def converse(node, **options):
    """Send requests until the budget rejects one."""
    while (status := await status_of(node, **options)) == 200:
        pass
    assert status == 402


@pytest.mark.parametrize(("run", "max_tokens"), [("r", 64_000), ("r", None), ("", 1000)])
async def test_a_cached_conversation_uses_most_of_its_budget(vendor, run, max_tokens):
    vendor.cached = 0.95
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 1.2)
        await converse(nodes[0], run=run, max_tokens=max_tokens)
    assert 0.75 * 1.2 < sum(vendor.bills) <= 1.2


@pytest.mark.parametrize("run", ["r", ""])
@pytest.mark.parametrize("hosts", [1, 3])
async def test_concurrent_dense_prompts_pass_a_budget_by_part_of_one_request(vendor, hosts, run):
    vendor.tokens_per_byte = 1.0
    budget_usd = 0.75 * BOUND_USD  # enough for two of their estimates
    async with mesh(*[vendor.models] * hosts, gossip_profile=PATIENT) as nodes:
        await set_budget(nodes, budget_usd)
        await asyncio.gather(*(converse(node, run=run) for node in nodes * 4))
    assert len(vendor.bills) == 1
    assert budget_usd < vendor.bills[0] < 2 * budget_usd


async def test_waiting_long_prompts_take_turns_until_the_budget_is_used(vendor):
    async with mesh(vendor.models, vendor.models, gossip_profile=PATIENT) as nodes:
        await set_budget(nodes, 0.55)
        statuses = await asyncio.gather(*(status_of(node, run="") for node in nodes * 3))
    assert statuses.count(200) == 3
    assert vendor.peak == 1


@pytest.mark.parametrize(("size", "budget_usd"), [(BYTES, 3 * BOUND_USD), (30_000, 0.3)])
async def test_the_bound_holds_while_it_fits_and_for_a_short_prompt(vendor, size, budget_usd):
    vendor.tokens_per_byte = 1.0
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, budget_usd)
        await asyncio.gather(*(converse(nodes[0], size=size) for _ in range(8)))
    assert budget_usd / 2 < sum(vendor.bills) <= budget_usd


async def test_a_dense_prompt_does_not_raise_the_reservations_of_others(vendor):
    vendor.tokens_per_byte = 1.0
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 0.5, "run dense")
        await set_budget(nodes, 0.05, "run small")
        await set_budget(nodes, 0.2, "run english")
        assert await status_of(nodes[0], run="dense") == 200
        vendor.tokens_per_byte = 0.25
        assert await status_of(nodes[0], run="english") == 200
        assert await status_of(nodes[0], run="small", size=100) == 200
