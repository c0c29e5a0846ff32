"""Programs for worker processes that call their vendor directly, and hide its errors."""

import os
import time

import dspy

import meshnode

TIMEOUT_S = 3
STUCK = -1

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


@app.program("limited", timeout_s=TIMEOUT_S)
class Limited(Catches):
    def forward(self, number):
        prediction = super().forward(number)
        if number == STUCK:
            time.sleep(2 * TIMEOUT_S)
        return prediction
