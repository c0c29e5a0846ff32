"""The program of `real_model`. That benchmark passes the server and the task in the environment."""

import json
import os
from typing import Literal

import dspy

import meshnode

BASE = "BENCHMARK_MODEL_BASE"
TASK = "BENCHMARK_TASK"  # JSON: the instructions and the labels

app = meshnode.App()


def model() -> dspy.LM:
    server = {"model_type": "chat", "api_base": os.environ[BASE], "api_key": "none", "timeout": 3600}
    return dspy.LM("openai/local", cache=False, **server)


def program() -> dspy.Predict:
    instructions, labels = json.loads(os.environ[TASK])
    if not labels:
        return dspy.Predict(dspy.Signature("text -> object_type, object_name", instructions))
    signature = dspy.Signature("text -> label", instructions)
    return dspy.Predict(signature.with_updated_fields("label", type_=Literal[*labels]))


def all_fields(example: dspy.Example, prediction: dspy.Prediction, _trace: object = None) -> bool:
    """Return whether every output equals its label, ignoring case."""
    return all(prediction[name].lower() == label.lower() for name, label in example.items() if name != "text")


app.lm(model)
app.program("task")(program)
app.metric("all_fields")(all_fields)
