"""Runs a `dspy.Predict` on the plain prompt of `small_model`, because that model cannot follow DSPy's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import dspy

from benchmarks.demos.public_tasks import Example

SIGNATURE = "text -> answer"


class PlainPrompt(dspy.Adapter):
    """Calls `complete(demos, text)` instead of the configured model."""

    def __init__(self, complete: Callable[[list[Example], str], str]) -> None:
        super().__init__()
        self._complete = complete

    def __call__(self, _lm: dspy.BaseLM, *, demos: list[dspy.Example], inputs: Example, **_: Any) -> list[Example]:
        return [{"answer": self._complete(plain_examples(demos), inputs["text"])}]


def dspy_examples(examples: Sequence[Example]) -> list[dspy.Example]:
    return [dspy.Example(one).with_inputs("text") for one in examples]


def plain_examples(demos: Sequence[dspy.Example]) -> list[Example]:
    return [{"text": one["text"], "answer": one["answer"]} for one in demos]
