"""An ordinary DSPy script, which knows nothing of meshnode: `meshnode submit --out results tune.py`.

It optimizes a program that names the standard library module that a docstring comes from. It saves the program as
best.json, and the scores on held-out examples, before and after, as scores.json.
"""

import datetime
import decimal
import inspect
import json
import logging
import pathlib
import random
import threading

import dspy

logging.getLogger("dspy").setLevel(logging.WARNING)
dspy.configure(lm=dspy.LM("openai/gpt-4o-mini"))


def docstrings(module):
    """Yield the first docstring line of the module's public functions, classes and methods."""
    for name, value in vars(module).items():
        if name.startswith("_") or module.__name__ not in str(getattr(value, "__module__", "")):
            continue
        methods = vars(value).items() if inspect.isclass(value) else ()
        for member in (value, *(method for key, method in methods if not key.startswith("_"))):
            if callable(member) and member.__doc__:
                yield member.__doc__.strip().splitlines()[0]


rng = random.Random(0)
modules = (datetime, decimal, logging, pathlib, threading)
labels = {text: module.__name__ for module in modules for text in docstrings(module)}  # no text occurs twice
first, train, held_out = [], [], []
for module in modules:
    texts = rng.sample(sorted(text for text, label in labels.items() if label == module.__name__), 24)
    examples = [dspy.Example(docstring=text, module=module.__name__).with_inputs("docstring") for text in texts]
    first.append(examples[0])
    train += examples[:14]
    held_out += examples[14:]
rng.shuffle(train)


def metric(example, prediction, trace=None):  # noqa: ARG001 (as DSPy calls it)
    """Return whether the module is right."""
    return prediction.module == example.module


evaluate = dspy.Evaluate(devset=held_out, metric=metric, num_threads=8)
program = dspy.Predict("docstring -> module")
program.demos = first  # the starting point: one example of each module
before = evaluate(program).score

optimizer = dspy.BootstrapFewShot(metric=metric, max_bootstrapped_demos=8, max_labeled_demos=64)
best = optimizer.compile(program, trainset=train)
best.save("best.json")

scores = {"examples": len(held_out), "before": before, "after": evaluate(best).score}
pathlib.Path("scores.json").write_text(json.dumps(scores))
print(scores)
