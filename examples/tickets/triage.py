"""The smallest app for a demo selection: a DSPy program that routes a support ticket to a team."""

import dspy

import meshnode

app = meshnode.App()


@app.lm
def model():
    return dspy.LM("mesh/gpt-4o-mini")


@app.program("triage")
def triage():
    return dspy.Predict("ticket -> answer")
