"""A run pins and records what it measures, stores several scores, and can be rescored."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from itertools import islice
from types import SimpleNamespace

import pytest

import meshnode
import meshnode.runs
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError, UnknownMethod, Unreachable
from meshnode.evaluation.metrics.results import measure
from meshnode.runs.rescoring import score_here
from meshnode.storage import default_url, open_runs
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until

EXAMPLES = [{"n": n, "answer": "yes"} for n in range(40)]


class Lab:
    """Shared with the program. Examples from 2 on wait for the gate before they end, and those in `broken` raise."""

    gate = threading.Event()
    calls: Counter[int]
    broken: set[int]


async def answer(inputs, state=None):
    Lab.calls[inputs["n"]] += 1
    while inputs["n"] >= 2 and not Lab.gate.is_set():  # noqa: ASYNC110 - set from another loop
        await asyncio.sleep(0.01)
    if inputs["n"] in Lab.broken:
        raise ValueError("broken")
    return {"answer": Lab.wording.get() + (state or {}).get("instructions", "")}


def judge(example, prediction, trace=None):
    return {"score": example["n"] % 2, "brevity": 0.5, "feedback": f"said {prediction.answer}"}


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    Lab.calls, Lab.broken = Counter(), set()
    Lab.gate.set()
    app = meshnode.App()  # not at module level, so that the workers are threads
    Lab.wording = app.variable("wording", str, "no")
    app.variable("unused", int, 0)
    app.program("qa")(lambda: answer)
    app.metric("judge")(judge)
    nodes = Nodes()
    yield await nodes.start("a", app=app, workers=1, worker_threads=2)
    Lab.gate.set()
    await nodes.close()


async def changed_midway(node, work, name="wording", value="yes"):
    Lab.gate.clear()
    running = asyncio.ensure_future(work)
    await until(lambda: 2 in Lab.calls)
    await node.variables.set(name, value)
    Lab.gate.set()
    return await running


async def test_a_variable_that_changes_marks_the_result_as_mixed(node):
    steady = await changed_midway(node, node.evaluate("qa", EXAMPLES), "unused", 1)
    assert (steady.mixed, steady.conditions["variables"]) == ([], {"wording": ["no"]})
    Lab.calls.clear()
    result = await changed_midway(node, node.evaluate("qa", EXAMPLES))
    assert 0 < result.score < 100
    assert result.to_json()["mixed"] == ["variable wording: no, then yes"]
    with meshnode.runs.load(steady.run) as before, meshnode.runs.load(result.run) as after:
        found = before.compare(after)
    assert (found.conditions, found.mixed) == ({"variable wording": ("no", "no, yes")}, ([], result.mixed))


@pytest.mark.parametrize("detached", [False, True])
async def test_pinned_variables_last_through_a_change_and_a_resume(node, detached):
    async def run():
        if detached:
            return await (await node.detached.evaluate("qa", EXAMPLES, name="pinned")).wait()
        return await node.evaluate("qa", EXAMPLES, name="pinned", pin_variables=True)

    Lab.broken = {39}
    assert (await changed_midway(node, run())).score == 0
    Lab.broken = set()
    if detached:
        handle = await node.detached.get("pinned")
        await handle.resume(retry_failed=True)
        result = await handle.wait()
    else:
        result = await node.evaluate("qa", EXAMPLES, run="pinned", retry_failed=True)
    assert (result.score, result.failed, result.mixed, result.name) == (0, 0, [], "pinned")


@pytest.mark.parametrize("how", ["following", "pinned", "detached"])
async def test_an_optimization_pins_its_variables_or_is_mixed(node, how):
    options = {"instructions": ["!", "?"], "max_demos": 0, "max_trials": 3, "parallel": 1, "name": "search"}

    async def run():
        if how == "detached":
            return await (await node.detached.optimize("qa", EXAMPLES[:4], **options)).wait()
        return await node.optimize("qa", EXAMPLES[:4], pin_variables=how == "pinned", **options)

    result = await changed_midway(node, run())
    assert result.mixed == (["variable wording: no, then yes"] if how == "following" else [])
    if how != "detached":
        resumed = await node.optimize("qa", EXAMPLES[:4], run="search", **{**options, "max_trials": 4})
        assert (resumed.mixed, resumed.run) == (result.mixed, result.run)


async def test_a_resumed_run_knows_the_conditions_of_rows_without_a_summary(node):
    Lab.broken = {0}  # the row that is first to use the variable gets replaced
    first = await node.evaluate("qa", EXAMPLES, limit=5)
    store = open_runs(default_url())
    store.end_run(first.run, "stopped")  # as after a crash
    store.close()
    with meshnode.runs.load(first.run) as stored:
        assert stored.conditions["variables"] == {"wording": ["no"]}
    Lab.broken = set()
    await node.variables.set("wording", "yes")
    result = await node.evaluate("qa", EXAMPLES, run=first.run, retry_failed=True)
    assert (first.examples, result.resumed, len(result.mixed)) == (5, 4, 1)
    assert result.conditions["data"] != first.conditions["data"]
    with pytest.raises(InvalidInput, match=r"has metrics None, not \['exact', 'f1'\]"):
        await node.evaluate("qa", EXAMPLES, run=first.run, metric=["exact", "f1"])


async def test_several_metrics_and_feedback_are_stored(node):
    Lab.broken = {3}
    result = await node.evaluate("qa", EXAMPLES[:4], metric=["judge", "contains", "number"])
    assert result.score == 25
    assert result.scores == {"judge": 25, "judge.brevity": 37.5, "contains": 0, "number": 0}
    assert result.metric_errors == {"number": 3}
    with meshnode.runs.load("last") as stored:
        row = next(stored.rows())
    assert row.feedback.startswith("judge: said no\nnumber: LookupError")
    assert row.scores["judge.brevity"] == 0.5
    here = await node.evaluate("qa", EXAMPLES[:4], metric=[judge, "contains", "number"])
    assert here.scores == result.scores


async def test_an_outage_of_a_further_metric_leaves_no_score(node):
    def unreachable(example, prediction):
        raise Unreachable("the judge is down")

    with pytest.raises(MeshError, match=r"no score.*the judge is down"):
        await node.evaluate("qa", EXAMPLES[:2], metric=["exact", unreachable])


@pytest.mark.parametrize(
    ("returned", "score", "values", "feedback"),
    [
        ({"precision": 1, "recall": 0.5}, 1, {"m": 1, "precision": 1, "recall": 0.5}, ""),
        ({"reason": "vague", "score": True, "raw": [1]}, 1, {}, "reason: vague"),
    ],
)
def test_a_metric_may_return_a_dictionary(returned, score, values, feedback):
    found, details = measure({"m": lambda *_: returned}, {}, {})
    assert (found, details.values, details.feedback) == (score, values, feedback)


@pytest.mark.parametrize("returned", [{}, {"feedback": "fine"}, {"score": "high"}, {"score": 1, "x": float("nan")}])
def test_a_dictionary_without_valid_scores_is_an_error(returned):
    with pytest.raises((TypeError, ValueError), match="the metric returned"):
        measure({"m": lambda *_: returned}, {}, {})


@pytest.mark.parametrize("on_mesh", [False, True])
async def test_rescoring_calls_no_program_and_pairs_with_the_original(node, on_mesh):
    Lab.broken = {0, 7, 39}
    original = await node.evaluate("qa", EXAMPLES, metric="number", state={"instructions": "!"})  # the metric raises
    Lab.calls.clear()
    loop = asyncio.get_running_loop()
    mesh = SimpleNamespace(
        evaluate=lambda *a, **k: asyncio.run_coroutine_threadsafe(node.evaluate(*a, **k), loop).result()
    )
    with meshnode.runs.load(original.run) as stored:
        metric, options = ("judge", {"mesh": mesh}) if on_mesh else (judge, {})
        result = await asyncio.to_thread(stored.rescore, metric, name="judged", **options)
        with pytest.raises(UnknownMethod, match="no metric 'absent'"):
            await asyncio.to_thread(stored.rescore, "absent", **options)
        assert (original.failed, result.failed, result.score, Lab.calls) == (40, 3, 45, {})
        with meshnode.runs.load("judged") as rescored:
            assert [row.feedback for row in rescored.rows(indexes=[1, 7])] == ["said no!", ""]
            assert (rescored.state, rescored.conditions) == (stored.state, stored.conditions)
            assert stored.compare(rescored).pairs == 40
    assert len(meshnode.runs.newest()) == 2


@pytest.mark.parametrize(("affordable", "runs"), [(0, 1), (5, 2)])
async def test_rescoring_keeps_the_scores_that_a_budget_paid_for(node, affordable, runs):
    def score(inputs, on_row):
        score_here("exact")(list(islice(inputs, 10))[:affordable], on_row)
        raise BudgetUsedUp("the budget is used up")

    original = await node.evaluate("qa", EXAMPLES, metric="exact")
    with meshnode.runs.load(original.run) as stored, pytest.raises(BudgetUsedUp) as raised:
        stored.rescore_with(score, "exact", name="partial")
    assert len(meshnode.runs.newest()) == runs
    if affordable:
        with meshnode.runs.load("partial") as partial:
            assert (partial.run.state, len(list(partial.rows()))) == ("stopped", 5)
            assert str(raised.value).endswith(f"run {partial.run_id} has the 5 rows scored so far")


@pytest.mark.parametrize(
    "options", [{"limit": 0}, {"name": "last"}, {"name": "a/b"}, {"model": ""}, {"metric": []}, {"predictions": True}]
)
async def test_invalid_options_leave_no_run(node, options):
    with pytest.raises(InvalidInput):
        await node.evaluate("qa", EXAMPLES, **options)
    assert meshnode.runs.newest() == []
