"""An ordinary DSPy script, which knows nothing of meshnode: `meshnode submit tune.py`.

It tunes a program that names the standard library's module that a docstring comes from, and saves it as best.json.
"""

import calendar
import inspect
import logging
import random
import shutil
import statistics

import dspy

logging.getLogger("dspy").setLevel(logging.WARNING)
dspy.configure(lm=dspy.LM("openai/gpt-4o-mini"))

examples = [
    dspy.Example(docstring=text.splitlines()[0], module=module.__name__).with_inputs("docstring")
    for module in (calendar, inspect, shutil, statistics)
    for _, function in inspect.getmembers(module, inspect.isroutine)[:40]
    if (text := inspect.getdoc(function))
]
random.shuffle(examples)
train, validation = examples[:-40], examples[-40:]


def metric(example, prediction, *_):
    """Score a prediction, with feedback for GEPA."""
    return dspy.Prediction(score=float(prediction.module == example.module), feedback=f"It is from {example.module}.")


program = dspy.LabeledFewShot(k=24).compile(dspy.Predict("docstring -> module"), trainset=train)
optimizer = dspy.GEPA(metric=metric, max_metric_calls=120, num_threads=4, reflection_lm=dspy.LM("openai/gpt-4o"))
optimizer.compile(program, trainset=train, valset=validation).save("best.json")
