"""An ample budget changes nothing, and a tight one is never exceeded, whatever output limit the requests ask for."""

import asyncio
import json
import random
import re

import pytest

from consensus.machines.ledger import NANO, Rules
from meshnode.errors import BudgetUsedUp
from meshnode.models.limits.output_sizing import MAX_SENDS
from meshnode.models.request_types import Call, Origin
from tests.meshnode.models.limits.budgets import INPUT_USD, LONGEST, OUTPUT_USD, PATIENT, PROMPT_TOKENS, set_budget
from tests.meshnode.models.limits.budgets import vendor as vendor
from tests.support.model_mesh import mesh
from tests.support.waiting import until


def cost(lengths):
    return sum(PROMPT_TOKENS * INPUT_USD + tokens * OUTPUT_USD for tokens in lengths)


async def ask(node, needed, *, run="r", **fields):
    """Return the length of the answer, or else the response's body."""
    body = {"model": "gpt", "messages": [{"role": "user", "content": f"{needed} {random.random()}"}]}
    body |= {name: value for name, value in ({"max_tokens": LONGEST} | fields).items() if value is not None}
    call = Call("gpt", "chat", json.dumps(body).encode(), stream=bool(fields.get("stream")), origin=Origin(run=run))
    try:
        text = (await (await node.models.ask(call)).read()).decode()
    except BudgetUsedUp as error:  # ends a stream
        return str(error)
    return int(found[1]) if (found := re.search(r"has (\d+) tokens", text)) else text


@pytest.mark.parametrize(
    ("hosts", "threads", "fields"),
    [
        (1, 32, {}),
        (1, 32, {"stream": True}),
        (1, 32, {"run": ""}),
        (1, 32, {"run": "", "stream": True}),
        (1, 32, {"max_tokens": 16_000}),
        (1, 32, {"service_tier": "flex"}),
        (1, 100, {}),
        (3, 32, {}),
        (5, 20, {}),
    ],
)
async def test_all_requests_run_together_and_nothing_is_paid_twice(vendor, hosts, threads, fields):
    lengths = [4000, 200, 200] * 3 + [200] * (threads - 9)
    async with mesh(*[vendor.models] * hosts, gossip_profile=PATIENT) as nodes:
        await set_budget(nodes, (20 if threads <= 32 else 40) * cost(lengths))
        vendor.is_open.clear()
        answers = asyncio.gather(*(ask(nodes[at % hosts], one, **fields) for at, one in enumerate(lengths)))
        await until(lambda: vendor.stub.in_flight == threads, "all requests to be in flight")
        vendor.is_open.set()
        assert await answers == lengths
    assert vendor.usd == pytest.approx(cost(lengths))


@pytest.mark.parametrize("stream", [False, True])
async def test_serial_requests_keep_their_limit_while_it_fits(vendor, stream):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 1.5)
        assert [await ask(nodes[0], 9000, stream=stream) for _ in range(3)] == [9000] * 3
    assert vendor.limits == [LONGEST] * 3


async def test_a_few_streams_outside_runs_are_not_held_back(vendor):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 5)
        assert await asyncio.gather(*(ask(nodes[0], 200, run="", stream=True) for _ in range(3))) == [200] * 3
    assert vendor.limits == [LONGEST] * 3


@pytest.mark.parametrize("stream", [False, True])
async def test_a_cut_response_is_sent_again_and_its_cost_is_reported(vendor, stream):
    lengths = [*[200] * 8, 40_000]
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 2)
        assert await asyncio.gather(*(ask(nodes[0], one, stream=stream) for one in lengths)) == lengths
        assert sum(one.money for one in nodes[0].models.spending.sums("run", 0)) == pytest.approx(vendor.usd * NANO)
    assert 0 < vendor.cut < MAX_SENDS


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_no_budget_is_exceeded_and_no_answer_is_incomplete(vendor, seed):
    rng = random.Random(seed)
    lengths = [int(rng.lognormvariate(rng.choice((4, 6, 8)), 1)) % 50_000 + 1 for _ in range(60)]
    budget, threads = cost(lengths) * (0.5, 1.1, 3)[seed % 3], asyncio.Semaphore(rng.choice((1, 8, 60)))

    async def in_thread(node, needed):
        async with threads:
            return await ask(node, needed, stream=rng.random() < 0.5)

    async with mesh(*[vendor.models] * (1 + seed % 2)) as nodes:
        await set_budget(nodes, budget)
        answers = await asyncio.gather(*(in_thread(rng.choice(nodes), one) for one in lengths))
    assert vendor.usd <= budget
    for answer, needed in zip(answers, lengths, strict=True):
        assert answer == needed or (budget < 3 * cost(lengths) and "is used up" in str(answer))


async def test_a_limit_below_what_recent_responses_needed_is_not_paid_for(vendor):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, cost([200]) * 5.8)
        answers = [await ask(nodes[0], 200) for _ in range(6)]
        assert answers[:5] == [200] * 5
        assert "is used up" in answers[5]
        assert vendor.cut == 0
        assert await ask(nodes[0], 20, run="another") == 20, "its own responses may be shorter"


async def test_a_delay_is_reported_with_a_budget_that_ends_it(vendor):
    async with mesh(vendor.models) as nodes:
        limits = nodes[0].models.limits
        await set_budget(nodes, 0.1)
        vendor.is_open.clear()
        answers = asyncio.gather(*(ask(nodes[0], 200) for _ in range(32)))
        await until(lambda: 0 < vendor.stub.in_flight == 32 - sum(limits.waiting(only_budgets=True).values()))
        (reason,) = limits.waiting(["r"], only_budgets=True)
        assert limits.waiting(["another"]) == {}
        await set_budget(nodes, float(re.search(r"a budget of ([\d.]+) USD would", reason)[1]))
        await until(lambda: vendor.stub.in_flight == 32, "all requests to be in flight")
        vendor.is_open.set()
        assert await answers == [200] * 32


async def test_the_named_budget_does_not_shrink_with_the_queue(vendor, monkeypatch):
    monkeypatch.setattr("meshnode.models.limits.budget_delays.REMEMBER_S", 600.0)
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 0.1)
        vendor.is_open.clear()
        requests = [asyncio.create_task(ask(nodes[0], 200)) for _ in range(32)]

        def waiting():
            return nodes[0].models.limits.waiting(only_budgets=True)

        await until(lambda: 0 < vendor.stub.in_flight == 32 - sum(waiting().values()))
        (reason,) = waiting()
        for request in requests[8:]:
            request.cancel()
        await until(lambda: 0 < sum(waiting().values()) <= 8)
        assert list(waiting()) == [reason]
        vendor.is_open.set()
        await asyncio.wait(requests)


async def test_a_budget_that_opens_while_a_request_waits_applies_to_it(vendor):
    async with mesh(vendor.models) as nodes:
        limits = nodes[0].models.limits
        await limits.set("model gpt", Rules(parallel=1))
        vendor.is_open.clear()
        answers = asyncio.gather(*(ask(nodes[0], 200) for _ in range(2)))
        await until(lambda: vendor.stub.in_flight == 1 and limits.waiting())
        await set_budget(nodes, 0.0001, "run r")
        vendor.is_open.set()
        assert sorted("is used up" in str(one) for one in await answers) == [False, True]


async def test_a_delay_of_requests_of_unknown_cost_is_reported_too(vendor):
    async with mesh(vendor.models) as nodes:
        limits = nodes[0].models.limits
        await set_budget(nodes, 5)
        vendor.is_open.clear()
        answers = asyncio.gather(*(ask(nodes[0], 200, web_search_options={}) for _ in range(8)))
        await until(lambda: vendor.stub.in_flight == 1 and sum(limits.waiting().values()) == 7)
        (reason,) = limits.waiting(only_budgets=True)
        vendor.is_open.set()
        assert await answers == [200] * 8
        assert vendor.limits == [LONGEST] * 8, "a second send would search again"
        await set_budget(nodes, float(re.search(r"a budget of ([\d.]+) USD would", reason)[1]))
        vendor.is_open.clear()
        answers = asyncio.gather(*(ask(nodes[0], 200, web_search_options={}) for _ in range(8)))
        await until(lambda: vendor.stub.in_flight == 8, "all requests to be in flight")
        vendor.is_open.set()
        await answers


async def test_requests_without_a_limit_start_with_as_many_as_are_covered_and_get_none(vendor):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 6)  # covers three of the longest possible outputs
        for concurrent in (3, 3 + 16):
            vendor.is_open.clear()
            answers = asyncio.gather(*(ask(nodes[0], 200, max_tokens=None) for _ in range(concurrent + 13)))
            await until(lambda n=concurrent: vendor.stub.in_flight == n)
            await until(lambda: sum(nodes[0].models.limits.waiting().values()) == 13)
            vendor.is_open.set()
            assert set(await answers) == {200}
    assert set(vendor.limits) == {None}


@pytest.mark.parametrize(
    ("fields", "least"),
    [
        ({"thinking": {"type": "enabled", "budget_tokens": 9000}}, 9000 + 1000),
        ({"reasoning_effort": "medium"}, 2 * 8192),
    ],
)
async def test_a_lowered_limit_leaves_claude_its_thinking(vendor, fields, least):
    async with mesh({"gpt": vendor.models["gpt"] | {"model": "claude-sonnet-4-5"}}) as nodes:
        await set_budget(nodes, 2)
        await asyncio.gather(*(ask(nodes[0], 200, **fields) for _ in range(4)))
    assert least < min(vendor.limits) < LONGEST


@pytest.mark.parametrize("fields", [{"service_tier": "ultrafast"}, {"run": ""}])
async def test_a_premium_tier_and_a_client_outside_runs_do_not_get_the_last_of_a_budget(vendor, fields):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 0.5)
        assert "this call might cost" in await ask(nodes[0], 200, **fields)
        assert await ask(nodes[0], 200) == 200


@pytest.mark.parametrize(("stream", "status"), [(False, 400), (True, 413), (False, 500)])
async def test_a_lowered_request_that_is_refused_is_sent_again_unchanged(vendor, stream, status):
    vendor.refusal_status = status
    vendor.refuses = lambda limit: limit != LONGEST
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 3)
        assert await asyncio.gather(*(ask(nodes[0], 200, stream=stream) for _ in range(6))) == [200] * 6
    assert min(vendor.limits) < LONGEST


async def test_the_refusal_of_an_added_limit_means_that_the_budget_is_used_up(vendor):
    vendor.refuses = lambda limit: limit is not None
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 0.03)
        assert "is used up" in await ask(nodes[0], 200, max_tokens=None)
    assert len(vendor.limits) == 1


@pytest.mark.parametrize("budget_usd", [0.5, 3])
async def test_a_bad_request_gets_its_own_error_although_it_was_lowered(vendor, budget_usd):
    vendor.refuses = lambda limit: True
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, budget_usd)
        errors = await asyncio.gather(*(ask(nodes[0], 200) for _ in range(6)))
    assert all("not acceptable" in one for one in errors)
    assert min(vendor.limits) < LONGEST


async def test_a_request_after_a_burst_is_unchanged_again(vendor):
    async with mesh(vendor.models) as nodes:
        await set_budget(nodes, 1.5)
        await asyncio.gather(*(ask(nodes[0], 200) for _ in range(8)))
        await ask(nodes[0], 200)
    assert min(vendor.limits) < vendor.limits[-1] == LONGEST


async def test_the_leases_of_other_nodes_lower_nothing_that_fits(vendor):
    async def thread(node):
        return [await ask(node, 20) for _ in range(10)]

    async with mesh(*[vendor.models] * 5, gossip_profile=PATIENT) as nodes:
        await set_budget(nodes, 90)
        await asyncio.gather(*(thread(node) for node in nodes for _ in range(4)))
    assert vendor.limits == [LONGEST] * 200


@pytest.mark.parametrize(("tokens", "is_refused"), [(16_000, False), (20_000, True)])
async def test_a_model_reserves_at_most_its_longest_output_unless_it_has_exceeded_that(vendor, tokens, is_refused):
    async with mesh({"gpt": vendor.models["gpt"] | {"model": "gpt-4o"}}) as nodes:
        await set_budget(nodes, 1)
        assert await ask(nodes[0], tokens, run="", max_tokens=None) == tokens
        assert ("is used up" in str(await ask(nodes[0], 200, run="", max_tokens=None))) == is_refused


async def test_another_node_does_not_pay_for_the_same_cut(vendor):
    async with mesh(vendor.models, vendor.models) as nodes:
        await set_budget(nodes, 0.1)
        assert "is used up" in await ask(nodes[0], 20_000)
    assert vendor.cut == 1
