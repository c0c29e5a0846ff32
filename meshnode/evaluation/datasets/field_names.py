"""Tells the names of fields from data, in a table's header and among a JSON object's keys."""

from __future__ import annotations

import re
from collections.abc import Sequence

_COMMON = re.compile(
    r"(?:\w+[ _])?(?:id|question|answer|text|label|input|output|prompt|response|completion|query|context|target"
    r"|source|sentence|gold|expected|reference|category|instruction|chosen|rejected|premise|hypothesis|prediction"
    r"|frage|antwort|réponse|pregunta|respuesta)s?\d?:?",
    re.IGNORECASE,
)
_NUMBER = re.compile(r"[-+$€£]?\d[\d.,]*%?")
_SENTENCE_WORDS = 5


def is_common_name(text: str) -> bool:
    """Return whether data sets commonly give a field this name."""
    return len(text) < 40 and _COMMON.fullmatch(text.strip()) is not None


def shape_of(cell: str) -> str:
    """Return the kind of value in a cell: "number", "sentence", "address", a pattern such as "a-9", or "" for words."""
    text = cell.strip()[:200]
    if _NUMBER.fullmatch(text):
        return "number"
    words = len(text.split())
    if words >= _SENTENCE_WORDS or text.endswith(("?", "\uff1f", "。")) or (words > 1 and text.endswith((".", "!"))):
        return "sentence"
    if "://" in text or "@" in text[1:]:
        return "address"
    return re.sub(r"\d+", "9", re.sub(r"[^\W\d]+", "a", text)) if re.search(r"\d", text) else ""


def header_evidence(row: Sequence[str], below: Sequence[Sequence[str]]) -> int:
    """Return 2 if a row has a common field name, -1 if it resembles the rows below, 1 if it differs, else 0."""
    has_name = resembles = differs = False
    below = [other for other in below if other != row]  # files that were concatenated repeat their header
    for at, cell in enumerate(row):
        column = [other[at].strip() for other in below if at < len(other) and other[at].strip()]
        if not cell.strip():
            continue
        shapes, shape = [shape_of(one) for one in column], shape_of(cell)
        if cell.strip() in column or (shape and column and 2 * shapes.count(shape) >= len(column)):
            resembles = True
        elif is_common_name(cell):
            has_name = True
        elif not shape and column and all(shapes):
            differs = True
    if has_name:
        return 2
    if resembles:
        return -1
    return 1 if differs else 0
