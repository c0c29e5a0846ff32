"""A built-in metric that can never score is refused before the run, or ends it after its first rows."""

import itertools
import time

import pytest

import meshnode
from meshnode.errors import InvalidInput, MeshError
from meshnode.evaluation import label_check, metrics
from meshnode.evaluation.options import NO_METRIC
from meshnode.programs.tasks.run_context import run_context

calls = []


def build_app():
    app = meshnode.App()

    @app.program("echo")
    def echo():
        def run(inputs, state=None):
            calls.append(inputs)
            time.sleep(inputs.get("seconds", 0.02))
            return {inputs.get("output", "answer"): "x"}

        return run

    @app.program("own")
    def own():
        import dspy

        class Own(dspy.Module):
            def __init__(self):
                self.step = dspy.Predict("question -> account")

            def forward(self, question, output="answer"):
                calls.append(question)
                time.sleep(0.02)
                return dspy.Prediction(**{output: "x"}) if output else "x"

        return Own()

    @app.lm
    def lm():
        from dspy.utils import DummyLM

        return DummyLM({"": {"Account": "x"}})

    def declare(name, build):
        app.program(name)(lambda: build(__import__("dspy")))

    declare("predict", lambda dspy: dspy.Predict("question -> Account"))
    declare("thinks", lambda dspy: dspy.ChainOfThought("question -> Account"))
    declare("acts", lambda dspy: dspy.ReAct("question -> Account", []))
    declare("best", lambda dspy: dspy.BestOfN(dspy.Predict("question -> Account"), 2, lambda *_: 1, 1))
    app.metric("f1")(lambda example, prediction: True)
    return app


@pytest.fixture
async def node(nodes):
    calls.clear()
    node = await nodes.start("a", app=build_app())
    await node.mesh.state.barrier("linearizable", 200)  # a run needs a leader
    return node


def rows_of(count=300, **fields):
    return [{"question": f"w{at * 7} no{at}", **fields} for at in range(count)]


RUNS = {
    "evaluate": lambda node, program, rows: node.evaluate(program, rows, metric="exact"),
    "function": lambda node, program, rows: node.evaluate(program, rows, metric=metrics.exact),
    "stream": lambda node, program, rows: node.evaluate(program, iter(rows), metric=["contains", "f1"]),
    "waiting": lambda node, program, rows: node.evaluate(program, rows, metric="exact", wait_out_outages=True),
    "race": lambda node, program, rows: node.race(program, rows, {"one": {}, "two": {}}, metric="exact"),
    "optimize": lambda node, program, rows: node.optimize(program, rows, metric="exact"),
    "select": lambda node, program, rows: node.demos.select(program, rows, metric="exact"),
}


@pytest.mark.parametrize("program", ["echo", "own"])
async def test_every_kind_of_run_refuses_examples_without_the_field(node, program):
    for start in RUNS.values():
        with pytest.raises(InvalidInput, match=r"the examples have no 'answer', .* --map answer=gold"):
            await start(node, program, rows_of(gold="x"))
    assert not calls


async def test_an_endless_stream_without_the_field_is_refused(node, monkeypatch):
    monkeypatch.setattr(label_check, "MAX_UNLABELED", 100)
    with pytest.raises(InvalidInput, match="the examples have no 'intent'"):
        await node.evaluate("echo", itertools.repeat({"answer": "x"}), metric="exact@intent")
    assert not calls


@pytest.mark.parametrize("program", ["predict", "thinks", "acts", "best"])
async def test_every_kind_of_run_refuses_a_module_of_dspy_without_the_output(node, program):
    for start in RUNS.values():
        with pytest.raises(InvalidInput, match=r"the program has no output 'answer', .*@Account"):
            await start(node, program, rows_of(answer="x"))


async def test_a_run_that_can_score_is_not_refused(node):
    async def score(program, rows, metric="exact"):
        return (await node.evaluate(program, rows, metric=metric)).score

    assert await score("predict", rows_of(2, ACCOUNT="x"), "exact@account") == 100
    assert await score("predict", rows_of(2, Account="x"), ["exact@Account", "exact"]) == 100
    assert await score("own", rows_of(2, answer="x")) == 100
    assert await score("own", rows_of(10, answer="x", output="")) == 100
    assert await score("echo", rows_of(10, gold="x", output="gold"), ["exact@gold", "exact"]) == 100
    assert await score("echo", iter([*rows_of(9), {"Answer": "x"}])) == 10
    assert (await node.evaluate("predict", rows_of(2), metric=NO_METRIC)).failed == 0
    slow_start = [*rows_of(1, answer="x", seconds=0.5), *rows_of(19, answer="x", output="error", seconds=0)]
    assert await score("echo", slow_start) == 5


@pytest.mark.parametrize("program", ["echo", "predict"])
async def test_only_a_worker_may_know_that_the_app_has_replaced_the_metric(node, program):
    request = label_check.EvaluationRequest(metric="f1")
    with run_context(app_metrics=()):
        assert await label_check.precheck_labels(node.mesh, program, rows_of(2), "f1", request)
    assert (await node.evaluate(program, rows_of(2), metric="f1")).score == 100


async def test_a_resumed_run_is_not_refused(node):
    request = label_check.EvaluationRequest(metric="exact", run="earlier")
    assert await label_check.precheck_labels(node.mesh, "predict", rows_of(2), "exact", request)


@pytest.mark.parametrize("program", ["echo", "own"])
@pytest.mark.parametrize("kind", ["evaluate", "function", "waiting", "race", "optimize", "select"])
async def test_a_run_ends_if_its_first_predictions_lack_the_field(node, kind, program):
    with pytest.raises(MeshError, match=r"in its first 8 rows the prediction has no 'answer' .* it has account$"):
        await RUNS[kind](node, program, rows_of(answer="x", output="account"))
    assert len(calls) <= 60
