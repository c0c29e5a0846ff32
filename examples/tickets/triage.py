"""The smallest app for a demo selection: a DSPy program that routes a support ticket to a team."""

import dspy

import meshnode

app = meshnode.App()
app.lm(lambda: dspy.LM("mesh/gpt-4o-mini"))
app.program("triage")(lambda: dspy.Predict("ticket -> answer"))
