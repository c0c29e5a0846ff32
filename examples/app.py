"""Example program: predict which standard library module a docstring comes from.

    meshnode start --app examples.app:app

The program sends a few-shot prompt to the mesh model named by LM_MODEL (default: tiny), which any node can serve with
`--model tiny=URL`. If LM_BASE is set, it calls that endpoint directly, using LM_KEY and LM_MODEL. With the embedded
model (`meshnode lm serve`), the score rises with DEMOS_PER_MODULE (default: 5). Scores on 663 dev examples from 32
modules (Python 3.11; chance is 4 %):

    demos   0     1     2     5     10    20    all
    score   0 %   27 %  33 %  46 %  55 %  61 %  69 %
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import meshnode
from examples import docstrings, dspy_app
from examples.docstrings import Example
from examples.model import Model

app = meshnode.App()

INSTRUCTION = "Name the module of Python's standard library that the docstring comes from. Answer with its name alone."


@app.program("module_of")
def module_of() -> Callable[..., dict[str, str]]:
    """Map {"docstring"} to {"answer"}. Training examples are loaded once, from DOCSTRINGS if set.

    State produced by `meshnode optimize` may override the "demos" and "instructions".
    """
    train, _ = docstrings.load()
    shown = choose(train, int(os.environ.get("DEMOS_PER_MODULE", "5")))
    direct_model = Model() if "LM_BASE" in os.environ else None
    name = os.environ.get("LM_MODEL", "tiny")

    def run(
        inputs: Mapping[str, Any],
        session: Any = None,
        state: Mapping[str, Any] | None = None,
    ) -> dict[str, str]:
        state = state or {}
        request = prompt(state.get("demos", shown), inputs["docstring"], state.get("instructions", INSTRUCTION))
        response = (
            direct_model.ask(request)
            if direct_model is not None
            else session.models.chat(name, request, temperature=0, max_tokens=20).text
        )
        return {"answer": response.strip()}

    return run


@app.program("reverse")
def reverse() -> Callable[..., dict[str, str]]:
    """Reverse {"text"} into {"answer"}: a minimal program that needs no model."""
    return lambda inputs, session=None: {"answer": inputs["text"][::-1]}  # noqa: ARG005 (every program gets one)


@app.metric("exact")
def exact(example: Mapping[str, Any], prediction: Mapping[str, Any], trace: object = None) -> bool:  # noqa: ARG001 (as DSPy calls it)
    """Return whether the answer matches exactly."""
    return bool(example["answer"] == prediction["answer"])


if dspy_app.is_installed():
    dspy_app.declare(app)


@app.handler("echo")
async def echo(args: Any, context: object) -> Any:  # noqa: ARG001 (every handler gets one)
    """Return the arguments; try `meshnode call echo '{"a": 1}'`."""
    return args


def choose(train: Iterable[Example], per_module: int) -> list[Example]:
    """Return the first `per_module` examples of each module; the result is the same on every node."""
    taken: Counter[str] = Counter()
    chosen = []
    for example in train:
        if taken[example["answer"]] < per_module:
            taken[example["answer"]] += 1
            chosen.append(example)
    return chosen


def prompt(shown: Iterable[Example], docstring: str, instruction: str = INSTRUCTION) -> str:
    """Build a few-shot prompt in the format of meshnode/models/embedded/prompt_parsing.py."""
    blocks = [f"Docstring: {example['docstring']}\nModule: {example['answer']}" for example in shown]
    return "\n\n".join([instruction, *blocks, f"Docstring: {docstring}\nModule:"])
