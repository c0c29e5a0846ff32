"""Stored predictions with a quick metric are scored many to a task, with the same rows as one by one."""

import sys
import threading

import pytest
from msgspec.structs import replace

import meshnode
from meshnode.evaluation import scoring_batches
from meshnode.workers import runner
from tests.meshnode.nodes import Nodes

COUNT = 300
PAIRS = [{"example": {"n": n}, "prediction": {"answer": n % 3}} for n in range(COUNT)]
OPTIONS = {"predictions": True, "keep": False, "metric": ["quick", "further"]}


@pytest.fixture
async def node(monkeypatch):
    """A node whose first metric calls `node.faults[n]` for example n. `node.tasks` counts the scoring tasks."""
    monkeypatch.setattr(scoring_batches, "QUICK_S", 60.0)  # on any machine
    app, nodes, score_batch = meshnode.App(), Nodes("lan"), runner.score_batch

    @app.metric("quick")
    def quick(example, prediction, trace=None):
        started.faults.get(example["n"], int)()
        return {"score": prediction["answer"] / 2, "feedback": f"row {example['n']}"}

    def counted(app, programs, task):
        started.tasks.append(task)
        return score_batch(app, programs, task)

    app.metric("further")(lambda example, prediction, trace=None: 1 / (example["n"] - 250) < 0)
    app.program("qa")(lambda: lambda inputs: 1 / 0)
    monkeypatch.setattr(runner, "score_batch", counted)
    started = await nodes.start("a", app=app, workers=1, worker_threads=2)
    started.faults, started.tasks = {}, []
    yield started
    await nodes.close()


def comparable(result):
    return [replace(row, seconds=0.0, facts=(), error=row.error and row.error.type) for row in result.results]


@pytest.mark.slow
async def test_batches_give_the_same_rows_as_single_tasks(node, monkeypatch):
    node.faults = {200: lambda: 1 / 0}
    batched = await node.evaluate("qa", PAIRS, **OPTIONS)
    assert len(node.tasks) < COUNT / 2
    monkeypatch.setattr(scoring_batches, "QUICK_S", 0.0)
    assert comparable(batched) == comparable(await node.evaluate("qa", PAIRS, **OPTIONS))
    assert (batched.failed, batched.metric_errors) == (1, {"further": 1})


def hang():
    while True:
        threading.Event().wait(0.01)


@pytest.mark.parametrize(("fault", "timeout_s"), [(sys.exit, 120), (hang, 2)])
async def test_a_follower_that_ends_its_task_fails_alone(node, fault, timeout_s):
    node.faults = {COUNT - 1: fault}
    result = await node.evaluate("qa", PAIRS, task_timeout_s=timeout_s, **OPTIONS)
    assert [row.index for row in result.results if row.error] == [COUNT - 1]


async def test_a_node_that_ignores_batches_scores_every_row(node, monkeypatch):
    monkeypatch.setattr(runner, "score_batch", lambda *_: ())
    result = await node.evaluate("qa", PAIRS, **OPTIONS)
    assert [row.score for row in result.results] == [n % 3 / 2 for n in range(COUNT)]
