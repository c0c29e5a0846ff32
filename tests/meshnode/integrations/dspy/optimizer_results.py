"""Makes the results of DSPy's optimizers comparable, and gives them a metric with feedback."""

from __future__ import annotations

from typing import Any

import dspy

from tests.meshnode.integrations.dspy.conftest import exact


def rows(result: Any) -> list[Any]:
    return [(example, prediction.toDict(), score) for example, prediction, score in result.results]


def state(program: Any) -> Any:
    return {name: predictor.dump_state() for name, predictor in program.named_predictors()}


def with_feedback(
    example: Any, prediction: Any, trace: Any = None, pred_name: Any = None, pred_trace: Any = None
) -> Any:
    right = exact(example, prediction)
    return dspy.Prediction(score=float(right), feedback="Right." if right else f"It is {example.answer}.")
