"""Deterministic similarity of two demos, as a fixed-point number from 0 to SCALE.

A token is a run of ASCII letters, digits and underscores, or a single non-ASCII character. Tokenizing bytes makes the
result independent of Python's Unicode version.

It is frozen, because proofs of format 2 depend on it. Rounds give `Chooser` the similarity that the optimizer uses.
"""

from __future__ import annotations

import math
import re
from collections import Counter

from consensus.selection.candidates import texts_of
from consensus.selection.scores import SCALE

_TOKEN = re.compile(rb"[a-z0-9_]+|[\xc0-\xff][\x80-\xbf]*")


def tokens_of(demo: bytes) -> Counter[bytes]:
    """Count the tokens in a demo's field values, ignoring field names."""
    return Counter(token for text in texts_of(demo) for token in _TOKEN.findall(text.lower()))


def jaccard(one: Counter[bytes], other: Counter[bytes]) -> int:
    """Return the Jaccard index of the token sets, rounded down. Two empty demos count as identical."""
    union = len(one.keys() | other.keys())
    return len(one.keys() & other.keys()) * SCALE // union if union else SCALE


def cosine(one: Counter[bytes], other: Counter[bytes]) -> int:
    """Return the cosine similarity of the token counts, rounded down. Two empty demos count as identical."""
    if not one or not other:
        return SCALE if not one and not other else 0
    dot = sum(count * other[token] for token, count in one.items())
    squares = sum(count * count for count in one.values()) * sum(count * count for count in other.values())
    # dot / sqrt(squares) in integer arithmetic.
    return math.isqrt(dot * dot * SCALE * SCALE // squares)


def similarity(one: Counter[bytes], other: Counter[bytes]) -> int:
    """Return the larger of the Jaccard and cosine similarities."""
    return max(jaccard(one, other), cosine(one, other))
