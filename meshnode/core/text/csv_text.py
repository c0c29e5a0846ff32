"""Writes CSV whose text no spreadsheet runs as a formula.

Such text gets a leading apostrophe, the text marker of spreadsheets. Numbers get none, even if they are strings, as
all cells of a CSV data set are.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable
from typing import Any

from meshnode.core.text.json_text import to_json

_FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r", "\n")
#: With either decimal mark. A plus sign before a long integer belongs to a phone number.
_SIGNED_NUMBER = re.compile(r"(?!\+\d{7,}$)[-+](?:\d+(?:[.,]\d{3})*(?:[.,]\d*)?|\.\d+)(?:[eE][-+]?\d+)?%? *", re.ASCII)


def cell_text(value: Any) -> str | None:
    """Format a JSON value for a text column: a string as it is, and anything else as JSON."""
    if value is None:
        return None
    return (value.encode(errors="backslashreplace") if isinstance(value, str) else to_json(value)).decode()


def csv_line(values: Iterable[Any]) -> str:
    """Format a header or a row of JSON values, with its line ending."""
    texts = (cell_text(value) or "" for value in values)
    line = io.StringIO()
    csv.writer(line).writerow(f"'{text}" if _is_formula(text) else text for text in texts)
    return line.getvalue()


def _is_formula(text: str) -> bool:
    return text.startswith(_FORMULA_STARTS) and not _SIGNED_NUMBER.fullmatch(text)
