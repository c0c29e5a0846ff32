"""A program for worker processes that calls its vendor directly, and hides its errors."""

import os

import dspy

import meshnode

app = meshnode.App()


@app.program("catches")
class Catches(dspy.Module):
    def __init__(self):
        self.predict = dspy.Predict("number -> answer")

    def forward(self, number):
        base = os.environ["GUARD_VENDOR"]
        try:
            dspy.LM("openai/gpt-4o", api_base=base, api_key="made-up", cache=False, num_retries=0)(str(number))
        except dspy.LMError:
            return dspy.Prediction(answer="unknown")
        return dspy.Prediction(answer="right")
