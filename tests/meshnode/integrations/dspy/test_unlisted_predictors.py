"""A predictor that runs but cannot get demos is named in a warning."""

import json

import dspy
import pytest
from dspy.utils import DummyLM

import meshnode
from meshnode.core.run_warnings import RunWarnings
from meshnode.dspy import Optimize
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.optimization.demos.round_spec import BOOTSTRAP

pytestmark = pytest.mark.xdist_group("dspy")

ROWS = [{"question": f"w{at * 7} no{at}", "answer": "x"} for at in range(12)]
SIGNATURE = dspy.Signature("question -> answer")
SHARED = dspy.ChainOfThought(SIGNATURE)


def compiled(module):
    module._compiled = True
    return module


TUNED = compiled(dspy.ChainOfThought(SIGNATURE))


def model():
    fields = {"reasoning": "so", "plan": "so", "answer": "x", "discussion": "so", "advice": {}}
    return DummyLM({"": fields}, adapter=dspy.JSONAdapter())


class Program(dspy.Module):
    """Calls a listed predictor, and then the module that `pick` returns."""

    def __init__(self, pick, held=None):
        self.first = dspy.Predict(SIGNATURE)
        self.held = held
        self.pick = pick

    def forward(self, question):
        self.first(question=question)
        return self.pick(self)(question=question)


def nested(module=None):
    return Program(lambda self: self.held["a"][0], {"a": [module or dspy.Predict(SIGNATURE)]})


def direct(module):
    return Program(lambda self: self.held, module)


SHAPES = {
    "nested": (nested, "held['a'][0]"),
    "nested twice": (lambda: direct(nested(dspy.ChainOfThought(SIGNATURE))), "held.held['a'][0].predict"),
    "nested and copied": (
        lambda: nested(dspy.BestOfN(dspy.Predict(SIGNATURE), 2, lambda *_: 1, 1)),
        "held['a'][0].module",
    ),
    "global": (lambda: Program(lambda _: SHARED), "SHARED.predict"),
    "created": (lambda: Program(lambda _: dspy.Predict(SIGNATURE)), "'question -> answer'"),
    "created and kept": (lambda: Program(lambda self: vars(self).setdefault("late", dspy.Predict(SIGNATURE))), "late"),
    "never called": (lambda: Program(lambda self: self.first, {"a": [dspy.Predict(SIGNATURE)]}), None),
    "compiled": (lambda: direct(compiled(dspy.ChainOfThought(SIGNATURE))), None),
    "compiled and nested": (lambda: nested(compiled(dspy.ChainOfThought(SIGNATURE))), None),
    "nested in a compiled one": (lambda: direct(compiled(nested())), None),
    "compiled global": (lambda: Program(lambda _: TUNED), None),
    "best of n": (lambda: direct(dspy.BestOfN(dspy.Predict(SIGNATURE), 2, lambda *_: 0, 1)), None),
    "refine": (lambda: direct(dspy.Refine(dspy.Predict(SIGNATURE), 2, lambda *_: 0, 1)), None),
}


def named(warnings):
    return [text.split(" runs without")[0].removeprefix("the predictor ") for text in warnings if "not list" in text]


def named_in_state(program, state):
    with RunWarnings().as_current() as warnings:
        ServedProgram(program, [model()]).with_state(json.dumps(state).encode())(ROWS[0])
    return named(warnings)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("state", [{"demos": ROWS[1:3]}, {BOOTSTRAP: {"metric": "exact", "labelled": []}}])
def test_only_a_predictor_that_misses_the_demos_is_named(shape, state):
    build, name = SHAPES[shape]
    assert named_in_state(build(), state) == ([name] if name else [])


def test_only_a_state_with_demos_warns():
    saved = nested()
    for state in ({}, {"demos": []}, {"instructions": "Shout."}, saved.dump_state()):
        assert not named_in_state(nested(), state)
    saved.first.demos = ROWS[1:3]
    assert named_in_state(nested(), saved.dump_state()) == ["held['a'][0]"]


@pytest.mark.parametrize("shape", ["nested", "global", "created", "best of n"])
def test_the_report_of_optimize_has_the_warning(shape):
    build, name = SHAPES[shape]
    examples = [dspy.Example(row).with_inputs("question") for row in ROWS]
    with dspy.context(lm=model()):
        best = Optimize(dspy.evaluate.answer_exact_match, max_trials=3).compile(build(), trainset=examples)
    assert named(best.report.warnings) == ([name] if name else [])


def test_the_searches_of_a_node_have_the_warning():
    app = meshnode.App()
    app.lm(model)
    app.program("nested")(lambda: nested())
    with meshnode.connect(app=app, seeds=()) as mesh:
        assert named(mesh.demos.select("nested", ROWS, k=1).warnings) == ["held['a'][0]"]
        assert named(mesh.optimize("nested", ROWS, max_trials=3).warnings) == ["held['a'][0]"]
        assert not named(mesh.evaluate("nested", ROWS).warnings)
