"""Searches over models, on a real node with two priced models behind a scripted server."""

import asyncio
import json
import re

import pytest

import meshnode
from meshnode.errors import InvalidInput, UnknownMethod
from meshnode.evaluation.pinning import Pins
from meshnode.optimization.estimate import estimate_optimization
from meshnode.optimization.request import optimization_request
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import Nodes

DATA = [{"text": f"ticket {n} on topic{n % 4}", "answer": f"team{n % 4}"} for n in range(64)]
SEARCH = {"models": ["small", "big"], "max_demos": 4, "max_trials": 6}


async def respond(request, write, is_known=False):
    """The big model is always right, and the small one if a demo has the ticket's topic."""
    prompt = request.json["messages"][-1]["content"]
    *shown, topic = re.findall(r"topic(\d)", prompt)
    answer = f"team{topic}" if is_known or request.json["model"] == "big" or topic in shown else "unknown"
    await completion(answer, usage={"prompt_tokens": 125 + len(prompt) // 4, "completion_tokens": 6})(request, write)


def route(inputs, session, state=None):
    if "mesh_model" in (state or {}):  # pytest would rewrite an assertion here, but not in the workers
        raise ValueError("the program must not see its model")
    demos = "".join(json.dumps(demo) + "\n" for demo in (state or {}).get("demos", ()))
    return {"answer": session.models.chat("big", demos + inputs["text"]).text}


class NoInstructions:
    def load_state(self, state):
        if "instructions" in state:
            raise ValueError("the prompt is fixed")

    def __call__(self, inputs, session):
        return route(inputs, session)


app = meshnode.App()
app.program("route")(lambda: route)
app.program("stateless")(lambda: lambda inputs, session: route(inputs, session))
app.program("own_client")(lambda: lambda inputs, state=None: {"answer": "team0"})
app.program("fixed")(NoInstructions)


@pytest.fixture
async def stub():
    async with Stub(respond) as started:
        yield started


@pytest.fixture
async def nodes(stub, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    prices = {"small": 1, "big": 20}
    models = {name: {"base": stub.base, "price_input": usd, "price_output": usd} for name, usd in prices.items()}
    started = Nodes("lan")
    await started.start("a", app=app, models=models, workers=1)
    yield started
    await started.close()


@pytest.mark.slow
async def test_the_cheapest_state_on_target_is_found_estimated_and_served(nodes, stub):
    node, options = nodes["a"], SEARCH | {"target": 85}
    request, pins = optimization_request("route", options), Pins(node.mesh, node.variables)
    estimate = await estimate_optimization(node.mesh, "route", DATA, request, pins)
    assert not stub.asked

    found = await node.optimize("route", DATA, **options)
    assert (found.state["mesh_model"], len(found.state["demos"]), found.meets_target) == ("small", 4, True)
    assert found.held_out.score == 100
    assert estimate.model_calls[0] <= len(stub.asked) <= estimate.model_calls[1]
    assert estimate.usd[0] / 2 < found.spent.usd < estimate.usd[1]
    on_big = [trial for trial in found.trials if trial.candidate.state["mesh_model"] == "big"]
    assert {trial.examples for trial in on_big} == {8}, "the dearer model only shows its cost"
    chosen, big = (
        next(one for one in found.trade_offs if one.score == 100 and one.model == m) for m in SEARCH["models"]
    )
    assert chosen.trial == found.best
    assert 0.17 < chosen.usd_per_1000 < 0.2 < 2.6 < big.usd_per_1000

    stub.asked.clear()
    again = await node.optimize("route", DATA, **options, run=found.run)
    assert (again.state, again.trade_offs, stub.asked) == (found.state, found.trade_offs, [])
    with pytest.raises(InvalidInput, match="has target 85"):
        await node.optimize("route", DATA, **SEARCH, target=90, run=found.run)

    await node.programs.promote("route", found)
    assert (await node.programs.call("route", DATA[1])).prediction == {"answer": "team1"}
    assert (await node.evaluate("route", DATA[2:3])).model == "small"
    await node.evaluate("route", DATA[3:4], model="big")
    assert [one.json["model"] for one in stub.asked] == ["small", "small", "big"]


@pytest.mark.slow
async def test_a_detached_search_takes_the_big_model_if_the_small_one_falls_short(nodes):
    run = await nodes["a"].detached.optimize("stateless", DATA[:16], models=("small", "big"), target=85)
    found = await run.wait()
    assert (found.state, found.meets_target, len(found.trials)) == ({"mesh_model": "big"}, True, 2)
    assert [(one.model, one.score) for one in found.trade_offs] == [("small", 0), ("big", 100)]

    # A target out of reach gives the best score.
    found = await nodes["a"].optimize("route", DATA[:32], models=["small"], max_demos=1, max_trials=3, target=85)
    assert not found.to_json()["meets_target"]
    assert 0 < found.score == max(trial.score for trial in found.trials if not trial.dropped)


@pytest.mark.slow
@pytest.mark.parametrize(("max_demos", "model"), [(4, "small"), (0, "big")])
async def test_a_failed_test_tries_the_same_model_before_an_expensive_one(nodes, stub, max_demos, model):
    """The small model knows the scoring set, and needs demos for the test."""

    async def respond_overfit(request, write):
        *_, text = request.json["messages"][-1]["content"].splitlines()
        await respond(request, write, is_known="unseen" not in text)

    stub.answer_by(respond_overfit)
    test = [one | {"text": f"unseen {one['text']}"} for one in DATA[:32]]
    options = SEARCH | {"max_demos": max_demos, "target": 85, "test": test}
    found = await nodes["a"].optimize("route", DATA[32:], **options)
    assert (found.state["mesh_model"], found.meets_target) == (model, True)
    assert any("did not confirm" in one for one in found.warnings) == (model == "big")


@pytest.mark.slow
@pytest.mark.parametrize("budget_usd", [0.01, 0.014, 0.02, 0.03])
async def test_a_budget_that_ends_after_a_failed_test_keeps_the_best_score(nodes, budget_usd):
    test = [one | {"answer": "nobody"} for one in DATA[:8]]
    options = SEARCH | {"models": ["small"], "target": 40, "test": test, "budget_usd": budget_usd}
    found = await nodes["a"].optimize("route", DATA[8:], **options)
    assert (found.meets_target, found.complete) == (False, False)
    assert found.score == max(trial.score for trial in found.trials if not trial.dropped) > 0


@pytest.mark.slow
async def test_a_selection_with_a_budget_does_not_wait_for_a_mistyped_program(nodes):
    client = await nodes.start("client", role="client")
    with pytest.raises(meshnode.UnknownMethod, match="has the program 'rout'"):
        await asyncio.wait_for(client.demos.select("rout", DATA, metric="exact", budget_usd=1), 60)


@pytest.mark.slow
async def test_what_cannot_work_is_refused_before_it_spends(nodes, stub, monkeypatch):
    for program, options, reason in [
        ("fixed", {"instructions": ["Be brief."]}, "no candidate can be applied.*the prompt is fixed"),
        ("stateless", {"models": ["small"]}, "takes no state"),
        ("own_client", SEARCH, "choosing a model has no effect"),
        ("route", {"target": 0.85}, "give a score in points"),
        ("route", SEARCH | {"max_trials": 2}, "above the number of models"),
    ]:
        with pytest.raises(InvalidInput, match=reason):
            await nodes["a"].optimize(program, DATA[:8], **options)
    with pytest.raises(UnknownMethod, match="no model 'smal'; did you mean"):
        await nodes["a"].optimize("route", DATA, models=["big", "smal"])
    assert not stub.asked
