"""The app of docs/guides/optimize.md: a DSPy program that routes a support ticket to a team, and its metric."""

from __future__ import annotations

from typing import Any

import dspy

import meshnode

app = meshnode.App()


class Triage(dspy.Signature):
    """Name the team that handles the ticket: billing, accounts or shipping."""

    ticket: str = dspy.InputField()
    answer: str = dspy.OutputField()


@app.lm
def default_model() -> dspy.LM:
    """Use the model that models.toml calls `small`."""
    return dspy.LM("mesh/small", max_tokens=50, cache=False)


@app.program("triage")
def triage() -> dspy.Module:
    """Build the program. Optimizers change its instructions and demos."""
    return dspy.Predict(Triage)


@app.metric("routed")
def routed(example: Any, prediction: Any) -> dspy.Prediction:
    """Score a prediction, and explain the score to GEPA's reflection model."""
    if prediction.answer.strip().lower() == example.answer:
        return dspy.Prediction(score=1.0, feedback="Correct.")
    return dspy.Prediction(score=0.0, feedback=f"Wrong: the {example.answer} team handles tickets like this one.")
