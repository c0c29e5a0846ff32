"""Checks candidates against the training set, so that validators need not trust a proposer.

A flat demo must contain a training example unchanged, and may add program outputs. One with a different label
is never shown to the program. A run of a DSPy program holds generated text, so it can only be judged by its score.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from consensus.selection.candidates import fields_of, wrapped
from meshnode.optimization.demo_fields import demo_json
from meshnode.programs.dspy_state import AUGMENTED


def encode_demo(fields: Mapping[str, Any]) -> bytes:
    """Encode fields as a candidate's demo."""
    return wrapped(demo_json(fields))


def origins(
    demos: Iterable[Mapping[str, Any]], examples: Sequence[Mapping[str, Any]], *, is_dspy: bool
) -> list[int | None]:
    """Return for each demo the index of the example that it was made from, or None if it contradicts them all."""
    decoded = [fields_of(encode_demo(example)) for example in examples]
    texts = [set(map(str, example.values())) for example in decoded]

    def origin(fields: Mapping[str, Any]) -> int | None:
        found = next((index for index, example in enumerate(decoded) if example.items() <= fields.items()), None)
        parts = [fields] if is_dspy and fields.get(AUGMENTED) is True else list(fields.values())
        if found is not None or not all(isinstance(part, Mapping) for part in parts):
            return found
        own = {str(value) for part in parts for value in part.values()}
        return max(range(len(texts)), key=lambda index: sum(map(len, own & texts[index])))

    return list(map(origin, demos))
