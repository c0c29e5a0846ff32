"""Checks candidates against the training set, so that validators need not trust a proposer.

A flat demo must contain a training example unchanged, and may add program outputs. One with a different label
is never shown to the program. A per-predictor (DSPy) demo holds generated text, so it can only be judged by its
score.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_common_json


def encode_demo(fields: Mapping[str, Any]) -> bytes:
    """Encode demo fields as sorted JSON, converting unsupported types to strings."""
    return to_common_json(fields, str, order="sorted")


def origins(demos: Iterable[bytes], examples: Sequence[Mapping[str, Any]]) -> list[int | None]:
    """Return for each demo the index of the example that it was made from, or None if it contradicts them all."""
    decoded = [msgspec.json.decode(encode_demo(example)) for example in examples]
    texts = [set(map(str, example.values())) for example in decoded]

    def origin(fields: dict[str, Any]) -> int | None:
        if all(isinstance(part, dict) for part in fields.values()):
            own = {str(value) for part in fields.values() for value in part.values()}
            return max(range(len(texts)), key=lambda index: sum(map(len, own & texts[index])))
        return next((index for index, example in enumerate(decoded) if example.items() <= fields.items()), None)

    return [origin(msgspec.json.decode(demo)) for demo in demos]
