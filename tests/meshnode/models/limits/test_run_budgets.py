"""Evaluations and searches count against their user's budget, keep their own, and refuse clients that evade either."""

import getpass
from contextlib import suppress

import pytest

import meshnode
from consensus.machines.ledger import NANO, Rules
from meshnode.core.actor import Actor, acting_as
from meshnode.errors import BudgetUsedUp, InvalidInput
from meshnode.programs.app import load_app
from tests.meshnode.models.limits.run_programs import by_object
from tests.meshnode.models.stub import Stub, chat_handler
from tests.support.waiting import until

ROWS = [{"n": n, "answer": "yes"} for n in range(40)]
PRICES = {"price_input": 0, "price_output": 1000}
APP = "tests.meshnode.models.limits.run_programs:app"


async def detached(node, program, **options):
    return await (await node.detached.evaluate(program, ROWS, **options)).wait()


WORK = {
    "evaluate": lambda node, program, **options: node.evaluate(program, ROWS, **options),
    "optimize": lambda node, program, **options: node.optimize(
        program, ROWS, instructions=["a"], max_demos=0, **options
    ),
    "select": lambda node, program, **options: node.demos.select(program, ROWS, k=1, runs=40, **options),
    "detached": detached,
}


@pytest.fixture
async def stub():
    async with Stub(chat_handler("yes")) as server:
        yield server


@pytest.fixture
async def node(nodes, stub, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    node = await nodes.start("a", app=load_app(APP), workers=1, models={"m": {"base": stub.base, **PRICES}})
    await until(lambda: node.mesh.state.freshness.is_synced)
    return node


async def limit(node, account, usd):
    await node.models.limits.set(account, Rules(money=round(usd * NANO)))
    await node.mesh.state.barrier("linearizable")


@pytest.mark.parametrize("work", WORK)
async def test_a_run_counts_for_the_user_who_starts_it(node, stub, work):
    with acting_as(Actor("node-token", claimed_user="alice")):
        await WORK[work](node, "asks")
    assert {one.json["messages"][0]["content"].split()[0] for one in stub.asked} == {"alice"}


@pytest.mark.parametrize("program", ["asks", "catches"])
async def test_a_users_budget_ends_an_evaluation_without_a_score(node, stub, program):
    await limit(node, "user *", 0.01)
    with pytest.raises(BudgetUsedUp, match=f"user {getpass.getuser().lower()}"):
        await node.evaluate(program, ROWS)
    assert 0 < len(stub.asked) < len(ROWS)
    assert (await node.programs.call("asks", {"n": -1})).prediction == {
        "answer": "yes"
    }  # a single call may serve any user


@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("account", [None, "user *", "program with_sdk"])
async def test_a_budget_refuses_a_client_that_it_cannot_cover(node, work, account):
    if account is not None:
        await limit(node, account, 1)
    with pytest.raises(InvalidInput, match="cannot cover requests sent with the openai library"):
        await WORK[work](node, "with_sdk", **({} if account else {"budget_usd": 1}))


@pytest.mark.parametrize(("work", "metric"), [*((work, "by_object") for work in WORK), ("evaluate", by_object)])
async def test_so_does_it_in_an_object_that_a_metric_uses(node, stub, work, metric):
    with pytest.raises(InvalidInput, match="cannot cover requests sent with the openai library"):
        await WORK[work](node, "asks", metric=metric, budget_usd=1)
    assert not stub.asked


async def test_such_a_client_needs_no_check_without_a_budget_and_gets_none_later(node):
    await limit(node, "user someone-else", 1)
    run = await node.detached.evaluate("with_sdk", ROWS)
    await run.wait()
    with pytest.raises(InvalidInput, match="cannot cover"):
        await run.resume(budget_usd=1, retry_failed=True)


@pytest.mark.parametrize("work", ["evaluate", "optimize", "select"])
async def test_a_resumed_run_has_its_latest_budget(node, stub, work):
    async def requests_after(**options):
        with suppress(BudgetUsedUp):
            await WORK[work](node, "asks", keep=True, **options)
        await until(lambda: not stub.in_flight)
        return len(stub.asked)

    # A response costs 0.001 USD or more.
    await requests_after(budget_usd=0.005)
    assert await requests_after(run="last") <= 5
    await requests_after(run="last", budget_usd=0.02)
    assert 5 < await requests_after(run="last") <= 20
    with meshnode.runs.load("last") as run:
        assert "budget_usd" not in {point.name for point in run.history()}
