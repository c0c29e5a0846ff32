"""Checks candidates against the training set, so that validators need not trust a proposer.

A flat demo must contain a training example unchanged, and may add program outputs. One with a different label scores 0
and is never shown to the program. A per-predictor (DSPy) demo holds generated text, so it can only be judged by its
score.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_common_json


def encode_demo(fields: Mapping[str, Any]) -> bytes:
    """Encode demo fields as sorted JSON, converting unsupported types to strings."""
    return to_common_json(fields, str, order="sorted")


def consistent_with(examples: Iterable[Mapping[str, Any]]) -> Callable[[bytes], bool]:
    """Return a predicate that checks whether a demo is consistent with these examples."""
    known = {encode_demo(example) for example in examples}
    names = {tuple(sorted(msgspec.json.decode(example))) for example in known}

    def is_true(demo: bytes) -> bool:
        fields = msgspec.json.decode(demo)
        if all(isinstance(part, dict) for part in fields.values()):
            return True
        found = (wanted for wanted in names if fields.keys() >= set(wanted))
        return any(encode_demo({name: fields[name] for name in wanted}) in known for wanted in found)

    return is_true
