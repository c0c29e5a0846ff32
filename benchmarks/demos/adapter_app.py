"""The program of `default_adapter`. That benchmark passes the server and the task's instruction in the environment."""

import os

import dspy

import meshnode

BASE = "BENCHMARK_MODEL_BASE"
INSTRUCTION = "BENCHMARK_INSTRUCTION"

app = meshnode.App()


def model() -> dspy.LM:
    server = {"model_type": "chat", "api_base": os.environ[BASE], "api_key": "none", "timeout": 3600}
    return dspy.LM("openai/local", cache=False, **server)


def program() -> dspy.Predict:
    return dspy.Predict(dspy.Signature("text -> answer", os.environ[INSTRUCTION]))


app.lm(model)
app.program("label")(program)
