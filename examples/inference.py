"""An ecosystem of six roles: coordinator, validator, cache, processor, checker and monitor.

    meshnode start --model tiny=http://127.0.0.1:8000/v1 --app examples.inference:app
    python -m examples.inference 500 > dev.jsonl
    meshnode eval inference dev.jsonl --metric exact
    meshnode ecosystems

With a small real model (llama.py), start the node with DEMOS_PER_MODULE=0: the default prompt has 160 demos, about
7,000 tokens.

The processor is the docstring classifier from examples/app.py. Each role runs in its own process, and no call is lost
if one is killed.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import meshnode
from examples import docstrings
from examples.app import exact, module_of

MAX_WORDS = 500
CACHE_SIZE = 10_000
SLOW_S = 5.0
EXPENSIVE_USD = 0.01

app = meshnode.App()
app.program("module_of")(module_of)
app.metric("exact")(exact)


async def answer(inputs: Mapping[str, Any], session: Any) -> dict[str, Any]:
    """Coordinate the roles to map {"docstring"} to {"answer"}."""
    roles = session.roles
    question = await roles.validator(docstring=inputs["docstring"])
    if cached := await roles.cache(**question):
        return {"answer": cached["answer"]}
    response = await roles.processor(**question)
    checked = await roles.checker(answer=response["answer"])
    await roles.cache(**question, **checked)
    return {"answer": checked["answer"]}


def validate(inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Normalize whitespace and reject empty or oversized input before it costs a model call."""
    text = " ".join(str(inputs["docstring"]).split())
    if not text or len(text.split()) > MAX_WORDS:
        raise ValueError(f"a docstring must have 1 to {MAX_WORDS} words, got {len(text.split())}")
    return {"docstring": text}


def check(inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the first standard library module name from the response; empty if there is none."""
    names = re.findall(r"\w+", str(inputs["answer"]))
    return {"answer": next((name for name in names if name in sys.stdlib_module_names), "")}


@app.program("memory", keeps="worker")
def memory() -> Callable[[Mapping[str, Any]], dict[str, Any]]:
    """Build a cache that stores the input's answer, if any, and returns the cached answer or {}."""
    cached: OrderedDict[str, str] = OrderedDict()

    def run(inputs: Mapping[str, Any]) -> dict[str, Any]:
        question = inputs["docstring"]
        if "answer" in inputs:
            cached[question] = inputs["answer"]
            if len(cached) > CACHE_SIZE:
                cached.popitem(last=False)
        return {"answer": cached[question]} if question in cached else {}

    return run


def watch(seen: Mapping[str, Any]) -> dict[str, Any]:
    """Log slow, expensive and failed calls."""
    if seen["seconds"] > SLOW_S or seen["usd"] > EXPENSIVE_USD or seen["error"]:
        slowest = max(seen["roles"], key=lambda one: one["seconds"] if not one["role"].endswith("coordinator") else 0)
        logging.getLogger("inference").warning(
            "%.1f s, %.4f USD, slowest %s on %s %s",
            seen["seconds"], seen["usd"], slowest["role"], slowest["node"], seen["error"],
        )  # fmt: skip
    return {}


app.add(
    meshnode.ecosystem(
        "inference",
        coordinator=answer,
        validator=validate,
        processor="module_of",
        checker=check,
        cache=meshnode.role("memory", by="docstring"),
        monitor=watch,
    )
)

if __name__ == "__main__":
    for example in docstrings.load()[1][: int(sys.argv[1]) if len(sys.argv) > 1 else None]:
        print(json.dumps(example))
