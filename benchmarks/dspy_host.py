"""One host of `benchmarks.dspy_scaling`: a node that asks an endpoint all share, or one of its own.

`SHARED=… OWN=… python -m benchmarks.dspy_host [SEED]` prints its gossip address once it serves.
"""

from __future__ import annotations

import os
import random
from functools import cache
from typing import Any

import meshnode
from benchmarks.serving import serve

SLOTS = 16
HOSTS = 4
TEXTS = 130_000  # to be searched in about 50 ms

app = meshnode.App()


@cache
def texts() -> list[frozenset[str]]:
    rng = random.Random(0)
    words = [f"word{number}" for number in range(2_000)]
    return [frozenset(rng.sample(words, 4)) for _ in range(TEXTS)]


def search(question: str) -> str:
    """Run CPU-bound retrieval that holds the GIL."""
    asked = frozenset(question.split())
    return " ".join(sorted(max(texts(), key=lambda text: len(text & asked) / len(text | asked))))


@app.program("qa")
def qa() -> Any:
    import dspy

    return dspy.ChainOfThought("question -> answer")


@app.program("rag")
def rag() -> Any:
    import dspy

    class Rag(dspy.Module):  # type: ignore[misc]  # DSPy's classes are Any
        def __init__(self) -> None:
            super().__init__()
            self.answer = dspy.ChainOfThought("context, question -> answer")

        def forward(self, question: str) -> Any:
            return self.answer(context=search(question), question=question)

    texts()
    return Rag()


@app.lm
def models() -> Any:
    return [model("shared", os.environ["SHARED"]), model("own", os.environ["OWN"])]


def model(name: str, base: str) -> Any:
    import dspy

    return dspy.LM(f"openai/{name}", api_base=base, api_key="x", cache=False, model_type="chat")


if __name__ == "__main__":
    serve("benchmarks.dspy_host:app", slots=SLOTS)
