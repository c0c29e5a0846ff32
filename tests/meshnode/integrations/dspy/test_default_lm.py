"""Programs and metrics called by name use the app's model."""

from __future__ import annotations

from typing import Any

import dspy
import pytest
from dspy.utils import DummyLM

import meshnode
from tests.meshnode.integrations.dspy.conftest import examples

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def an_app() -> meshnode.App:
    """An app whose model answers "a" and also judges in its metric."""
    app = meshnode.App()
    app.program("qa")(lambda: dspy.Predict("question -> answer"))
    app.lm(lambda: DummyLM({"verdict": {"verdict": "right"}, "": {"answer": "a"}}))

    @app.metric("judged")
    def judged(example: Any, prediction: Any, trace: Any = None) -> bool:
        judge = dspy.Predict("question, answer -> verdict")
        return bool(judge(question=example.question, answer=prediction.answer).verdict == "right")

    return app


@pytest.mark.slow
@pytest.mark.parametrize("distributed", [False, True])
@pytest.mark.sweep
def test_named_metric_uses_the_app_model(shared_mesh: meshnode.BlockingMesh, distributed: bool) -> None:
    result = shared_mesh.evaluate("qa", examples("dev"), metric="judged", distributed=distributed)
    assert (result.score, result.failed) == (100.0, 0), result.results[0]


def test_named_metric_uses_the_model_of_an_in_process_app() -> None:
    with meshnode.connect(app=an_app()) as mesh:
        result = mesh.evaluate("qa", [{"question": "Why?", "answer": "a"}], metric="judged", keep=False)
    assert result.score == 100.0, result.results[0]


def test_caller_with_a_different_model_is_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    app = an_app()
    assert app.lm_builder is not None
    rows = [{"question": "Why?", "answer": "a"}]
    with meshnode.connect(app=app) as mesh:
        with dspy.context(lm=app.lm_builder()):
            mesh.evaluate("qa", rows, keep=False)
        assert "you have set in DSPy" not in caplog.text, "it is the same"
        with dspy.context(lm=DummyLM([{"answer": "b"}] * 9)):
            assert mesh.evaluate("qa", rows, keep=False).score == 100.0
            mesh.evaluate("qa", rows, keep=False)
    assert caplog.text.count("for your model, use mesh.Evaluate(devset=…, metric=…)(mesh.remote('qa'))") == 1


def test_every_run_with_a_different_model_stores_the_warning() -> None:
    with meshnode.connect(app=an_app()) as mesh, dspy.context(lm=dspy.LM("openai/other")):
        for _ in range(2):
            result = mesh.evaluate("qa", [{"question": "Why?", "answer": "a"}], keep=True)
            assert mesh.load_run(result.run).warnings == result.warnings
            assert "openai/other" in result.warnings[0]
