"""Runs on real nodes whose models, judges, builders and other services fail, hang or queue."""

from __future__ import annotations

import asyncio
import json
import queue
from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import meshnode
import meshnode.runs
from meshnode.errors import AppError, BudgetUsedUp, MeshError
from meshnode.evaluation import failures, outages
from meshnode.evaluation.scheduler import executor, node_tracker, row_limit
from meshnode.models.routing import dispatch
from meshnode.programs.app import load_app
from meshnode.programs.tasks.model_requests import clock_stopped
from meshnode.programs.tasks.result import TaskReply
from tests.meshnode.models.stub import Stub, completion, silence, whole
from tests.support.internals import components_of
from tests.support.waiting import until

world = SimpleNamespace()  # the programs' own attributes would be copied for each call
ROWS = [{"n": n, "answer": "yes"} for n in range(30)]
YES = completion("yes")
ASKS = "tests.meshnode.outage_programs:app"


class SearchDown(Exception):
    """An exception that meshnode cannot know."""


def use(service):
    world.calls[service] += 1
    if world.calls[service] == world.breaks_at.get(service):
        world.down.add(service)
    if service in world.down:
        raise SearchDown(f"{service} is down")


def searches(inputs, state=None):
    world.runs[inputs["n"]] += 1
    use("search")
    if inputs["n"] in world.bad:
        raise ValueError("the budget of Marketing is used up")
    return {"answer": "yes"}


class Indexed:
    """Copies would share its library object, so it is built for each state."""

    def __init__(self):
        self.connections = queue.Queue()

    def load_state(self, state):
        self.state = state

    def __call__(self, inputs):
        return searches(inputs)


def indexed():
    use("index")
    return Indexed()


def judge(example, prediction, trace=None):
    use("judge")
    return prediction["answer"] == example["answer"]


@pytest.fixture(autouse=True)
def _quick_world(monkeypatch, tmp_path):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    monkeypatch.setattr(outages, "FIRST_DELAY_S", 0.02)
    monkeypatch.setattr(outages, "MAX_DELAY_S", 0.05)
    monkeypatch.setattr(node_tracker, "AUTO_STARVATION_TIMEOUT_S", 0.05)
    vars(world).update(calls=Counter(), runs=Counter(), breaks_at={}, down=set(), bad=set(), progress=[])


@pytest.fixture
def app():
    app = meshnode.App()
    app.program("searches")(lambda: searches)
    app.program("sends", repeatable=False)(lambda: searches)
    app.program("indexed")(indexed)
    app.metric("judge")(judge)
    return app


def models(stub, **settings):
    return {"m": {"base": stub.base, "price_input": 0, "price_output": 1000, **settings}}


def start_waiting(node, program, **options):
    return asyncio.ensure_future(
        node.evaluate(program, ROWS, wait_out_outages=True, on_progress=world.progress.append, **options)
    )


def is_waiting():
    return bool(world.progress) and (world.progress[-1].waiting or "").startswith("waiting out an outage")


async def test_unknown_exception_is_waited_out_and_own_words_end_nothing(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    world.breaks_at["search"], world.bad = 12, {3}
    run = start_waiting(node, "searches")
    await until(is_waiting)
    assert world.progress[-1].waiting.endswith("SearchDown: search is down")
    world.down.clear()
    assert [row.index for row in (await run).results if row.error] == [3]


async def test_program_with_side_effects_repeats_no_example(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    world.breaks_at["search"] = 12
    assert (await start_waiting(node, "sends")).failed >= 19
    assert set(world.runs.values()) == {1}


async def test_predictions_outlive_their_judge_and_a_pause(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    world.breaks_at["judge"] = len(ROWS) - 7
    run = await node.detached.evaluate("searches", ROWS, metric="judge")
    await until(lambda: world.calls["judge"] > len(ROWS) + 3)
    await run.pause()
    await until(lambda: not node.detached.ownership._owned)
    world.down.clear()
    await run.resume()
    assert (await run.wait()).score == 100
    assert world.runs.total() == len(ROWS)


async def test_further_metric_is_waited_for_unless_it_never_worked(nodes, app):
    app.metric("broken")(lambda example, prediction: 1 / 0)
    node = await nodes.start("a", app=app, workers=1)
    world.breaks_at["judge"] = 12
    run = start_waiting(node, "searches", metric=["exact", "broken", "judge"])
    await until(is_waiting)
    world.down.clear()
    result = await run
    assert (result.scores["judge"], result.metric_errors) == (100, {"broken": len(ROWS)})
    assert world.runs.total() == len(ROWS)


async def test_retry_scores_a_stored_prediction_before_it_runs_the_program(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    world.down.add("judge")
    first = await node.evaluate("searches", ROWS[:3], metric="judge")
    assert (await node.evaluate("searches", ROWS[:3], metric="judge", run=first.run, retry_failed=True)).failed == 3
    assert world.runs.total() == 6, "the prediction may be what the metric rejects"
    world.down.clear()
    assert (await node.evaluate("searches", ROWS[:3], metric="judge", run=first.run, retry_failed=True)).score == 100
    assert world.runs.total() == 6


@pytest.mark.parametrize(("service", "breaks_at"), [("search", 45), ("index", 3)])
@pytest.mark.sweep
async def test_optimization_scores_no_candidate_during_an_outage(nodes, app, service, breaks_at):
    node = await nodes.start("a", app=app, workers=1)
    world.breaks_at[service] = breaks_at
    options = {"instructions": ["x", "y", "z"], "max_demos": 0, "max_trials": 4, "parallel": 1}
    run = await node.detached.optimize("indexed", ROWS, **options)
    await until(lambda: world.calls[service] > breaks_at + 20)
    world.down.clear()
    trials = (await run.wait()).trials
    assert len(trials) > 2
    assert {trial.score for trial in trials} == {100}


async def test_trials_that_failed_before_any_success_are_tried_again(nodes, app):
    def starts_late(inputs, state=None):
        world.calls["late"] += 1
        if world.calls["late"] <= 4:
            raise SearchDown("not yet")
        return {"answer": "yes"}

    app.program("late")(lambda: starts_late)
    node = await nodes.start("a", app=app, workers=1)
    run = await node.detached.optimize("late", ROWS[:4], instructions=["x"], max_demos=0, max_trials=2)
    assert (await run.wait()).base_score == 100
    with meshnode.runs.load(run.id) as stored:
        assert [trial.score for trial in stored.trials()] == [100, 100]


async def test_state_that_cannot_be_built_fails_only_its_trial(nodes, app):
    class Picky:
        def load_state(self, state):
            if state["instructions"] == "x":
                raise KeyError("no")

        def __call__(self, inputs):
            return {"answer": "yes"}

    app.program("picky")(Picky)
    node = await nodes.start("a", app=app, workers=1)
    result = await node.optimize("picky", ROWS, instructions=["x", "y"], max_demos=0, wait_out_outages=True)
    scores = {trial.candidate.state.get("instructions"): trial.score for trial in result.trials}
    assert scores == {None: 100, "x": 0, "y": 100}
    with pytest.raises(AppError, match="its builder raised KeyError"):
        await start_waiting(node, "picky", state={"instructions": "x"})


@pytest.mark.slow
async def test_run_in_which_nothing_succeeds_fails_early_and_resumes_in_full(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    rows = [{"n": n, "answer": "yes"} for n in range(400)]
    world.down.add("search")
    attached = await node.evaluate("searches", rows)
    assert (attached.complete, attached.failed) == (False, attached.examples)
    with pytest.raises(MeshError, match=r"no example succeeded with any of \d+ candidates: SearchDown"):
        await node.optimize("searches", ROWS[:2], instructions=list("abcdefgh"), max_demos=0, parallel=1)
    world.runs.clear()
    run = await node.detached.evaluate("searches", rows)
    with pytest.raises(MeshError, match=r"failed: no example succeeded.*SearchDown: search is down"):
        await run.wait()
    assert world.runs.total() < 300
    world.down.clear()
    await run.resume()
    assert (await run.wait()).score == 100


async def test_refusals_are_recognized_in_any_wrapping(nodes):
    async with Stub(YES) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, models=models(stub))
        with pytest.raises(BudgetUsedUp, match="the budget of run") as raised:
            await node.evaluate("asks", ROWS, budget_usd=0.000001)
        assert f"the budget of run {raised.value.run_id} is" in str(raised.value)
        stub.answer_by(whole(400, {"error": {"message": "too long"}}))
        assert (await node.evaluate("asks", ROWS[:2], cache=False)).infrastructure_failed == 0
        stub.answer_by(whole(429, {"error": {"message": "empty", "code": "insufficient_quota"}}))
        for program in ("asks", "falls_back"):
            with pytest.raises(MeshError, match="no score, because a server"):
                await node.evaluate(program, ROWS[:2], cache=False)


async def test_a_programs_fallback_during_an_outage_is_not_scored(nodes, monkeypatch):
    async def has_no_quota_for_some(request, write):
        number = int(request.json["messages"][0]["content"])
        world.runs[number] += 1
        if number in world.bad or (number == 20 and world.runs[number] < 3):
            await whole(429, {"error": {"message": "empty", "code": "insufficient_quota"}})(request, write)
        else:
            await YES(request, write)

    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 2)
    async with Stub(has_no_quota_for_some) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, models=models(stub))
        world.bad.add(3)
        with pytest.raises(MeshError, match="no score"):
            await node.evaluate("falls_back", ROWS, cache=False, keep=True)
        with meshnode.runs.load("last") as run:
            assert "no score" in run.warnings[-1]
        world.bad.clear()
        assert (await node.evaluate("falls_back", ROWS, cache=False, run="last")).score == 100


@pytest.mark.parametrize("program", ["asks", "falls_back"])
async def test_a_search_whose_model_has_never_worked_has_no_score_and_resumes(nodes, program):
    async with Stub(whole(401, {"error": {"message": "wrong key"}})) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, models=models(stub))
        options = {"variables": {"style": ["a", "b"]}, "max_demos": 0, "max_trials": 2}
        with pytest.raises(MeshError, match="no score, because a server"):
            await node.optimize(program, ROWS[:4], keep=True, **options)
        stub.answer_by(YES)
        assert (await node.optimize(program, ROWS[:4], run="last", **options)).base_score == 100


async def test_a_fallback_that_its_metric_rejects_is_not_kept(nodes):
    async def fails_once(request, write):
        world.calls["model"] += 1
        await (whole(401, {"error": {"message": "wrong key"}}) if world.calls["model"] == 3 else YES)(request, write)

    async with Stub(fails_once) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, worker_threads=1, models=models(stub))
        assert (await node.evaluate("falls_back", ROWS[:4], metric="strict", cache=False)).score == 100


@pytest.mark.parametrize("program", ["asks", "asks_like_an_sdk"])
async def test_a_run_ends_once_the_gateway_has_waited_for_a_busy_server(nodes, monkeypatch, program):
    waits = []
    wait = dispatch.request_with_retry

    async def short_wait(call, choose, policy, *more):
        waits.append(call.body)
        with clock_stopped(call.origin.mark):  # a stall could use up a real deadline before the first pause
            await asyncio.sleep(0.5)
        return await wait(call, choose, replace(policy, total_s=0.01), *more)

    async with Stub(YES) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, models=models(stub))
        await node.evaluate("asks", ROWS[:1])  # the worker's first request imports the client
        monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.01)
        monkeypatch.setattr(dispatch, "request_with_retry", short_wait)
        stub.answer_by(whole(503, {"error": {"message": "overloaded"}}))
        with pytest.raises(MeshError, match="no score, because a server"):
            await node.evaluate(program, ROWS[1:2])
        assert len(waits) == 1


async def test_a_run_whose_rows_all_failed_has_failed(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    world.bad.update(range(3))
    attached = await node.evaluate("searches", ROWS[:3], keep=True)
    detached = await node.detached.evaluate("searches", ROWS[:3])
    with pytest.raises(MeshError, match="failed: no example succeeded"):
        await detached.wait()
    assert {run.run_id: run.state for run in meshnode.runs.newest()} == {attached.run: "failed", detached.id: "failed"}
    world.bad.clear()
    await detached.resume()
    assert (await detached.wait()).score == 100


@pytest.mark.slow
async def test_hung_server_is_an_outage_although_the_probe_is_cached(nodes):
    async def hangs_from_ten(request, write):
        is_hung = json.loads(request.body)["messages"][0]["content"] == "10" or "model" in world.down
        if is_hung and not world.calls["recovered"]:
            world.down.add("model")
            await silence(request, write)
        await YES(request, write)

    async with Stub(hangs_from_ten) as stub:
        node = await nodes.start("a", app=load_app(ASKS), workers=1, models=models(stub))
        await node.evaluate("asks", ROWS[:1])  # the worker's first request imports the client
        run = start_waiting(node, "asks", task_timeout_s=3)
        # A probe on a slow worker can time out before it reaches the model; a later one names the model.
        await until(lambda: is_waiting() and "the model 'm' did not respond" in world.progress[-1].waiting)
        world.calls["recovered"] = 1
        assert (await run).score == 100


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.sweep
async def test_waiting_for_a_slot_is_not_the_programs_time(nodes, monkeypatch, is_remote):
    async def slowly(request, write):
        await asyncio.sleep(0.25)
        await YES(request, write)

    async with Stub(slowly) as stub:
        offered = models(stub, parallel=1)
        if is_remote:
            await nodes.start("server", models=offered)
        node = await nodes.start(
            "a", app=load_app(ASKS), workers=1, worker_threads=16, models={} if is_remote else offered
        )
        await node.evaluate("asks", ROWS[-1:])  # the worker's first request imports the client
        stub.asked.clear()
        monkeypatch.setattr(executor, "REPLY_GRACE_S", -1.0)  # the last example takes longer than a call is allowed
        result = await node.evaluate("asks", [*ROWS[:14], ROWS[13], ROWS[13]], task_timeout_s=2)
        assert (result.score, result.retries, len(stub.asked)) == (100, 0, 14), "the last three share one request"


async def test_rows_start_as_the_rate_limit_can_serve_them(nodes):
    async with Stub(YES) as stub:
        node = await nodes.start(
            "a", app=load_app(ASKS), workers=1, worker_threads=30, models=models(stub, requests_per_minute=6)
        )
        await node.models.chat("m", "declares the limit")
        await until(lambda: node.mesh.state.machine.ledger.rules("model m"))
        run = asyncio.ensure_future(node.evaluate("asks", ROWS, on_progress=world.progress.append))
        await until(lambda: len(world.progress) > 5)
        assert 0 < components_of(node).work.statistics()["busy"] < 20
        run.cancel()
        await asyncio.wait([run])


def test_row_limit_follows_the_wait():
    def after(limit, in_flight, waited_s):
        return row_limit.next_limit(
            limit, in_flight=in_flight, slots=32, reply=TaskReply(seconds=10, waited_s=waited_s)
        )

    assert after(None, 31, waited_s=9) == 31
    assert after(10, 31, waited_s=9) == 10
    assert after(10, 0, waited_s=9) == row_limit.MIN_ROWS
    assert after(10, 9, waited_s=3) == 11
    assert after(64, 40, waited_s=0) is None
