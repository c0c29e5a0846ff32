"""Names the intent of a request with the mesh's model "small".

The output is constrained to the labels, since without demos the model would respond to the request instead. The
constraint chooses one token at a time, which often misses the likeliest label, so it lowers the score without demos.
The 120 requests in requests.csv were written and labeled by a language model. INTENTS replaces the labels, for other
data.
"""

from __future__ import annotations

import csv
import json
import os
import random
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import meshnode

MODEL = "small"
PROGRAM = "intent"
DEMOS = 12
TRIALS = 6

app = meshnode.App()


class Split(NamedTuple):
    """The demo source, the scoring set and the held-out examples."""

    train: list[dict[str, str]]
    dev: list[dict[str, str]]
    test: list[dict[str, str]]


def load() -> list[dict[str, str]]:
    """Return the examples, each with `text` and `answer`."""
    with Path(__file__).with_name("requests.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def labels_of(examples: Iterable[Mapping[str, str]]) -> list[str]:
    """Return the labels that occur, in alphabetical order."""
    return sorted({example["answer"] for example in examples})


def split(examples: list[dict[str, str]], seed: int) -> Split:
    """Draw 6 examples of each label for demos and 4 for scoring, and hold out 10."""
    rng, parts = random.Random(seed), Split([], [], [])
    for label in labels_of(examples):
        drawn = rng.sample([example for example in examples if example["answer"] == label], 20)
        for part, chosen in zip(parts, (drawn[:6], drawn[6:10], drawn[10:]), strict=True):
            part += chosen
    for part in parts:
        rng.shuffle(part)
    return parts


@app.program(PROGRAM)
def intent() -> Callable[..., dict[str, str]]:
    """Map {"text"} to {"answer"}. The state may hold "demos"."""
    labels = os.environ["INTENTS"].split(",") if "INTENTS" in os.environ else labels_of(load())
    instruction = f"Which intent does the user's request have? Reply with one of: {', '.join(labels)}."
    output = {"type": "json_schema", "json_schema": {"name": "intent", "schema": {"type": "string", "enum": labels}}}

    def run(inputs: Mapping[str, Any], session: Any, state: Mapping[str, Any] | None = None) -> dict[str, str]:
        messages = [{"role": "system", "content": instruction}]
        for demo in (state or {}).get("demos", ()):
            messages.append({"role": "user", "content": demo["text"]})
            messages.append({"role": "assistant", "content": json.dumps(demo["answer"])})
        messages.append({"role": "user", "content": inputs["text"]})
        response = session.models.chat(MODEL, messages, temperature=0, max_tokens=16, response_format=output)
        return {"answer": response.text.strip().strip('"')}

    return run
