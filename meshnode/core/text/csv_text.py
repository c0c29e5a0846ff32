"""Writes CSV whose text no spreadsheet runs as a formula, and restores that text when it is read.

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
_QUOTE = re.compile(r"(?<!\w)'|'(?!\w)")  # unlike the apostrophe of "it's"


def cell_text(value: Any) -> str | None:
    """Format a JSON value for a text column: a string as it is, and anything else as JSON."""
    if value is None:
        return None
    return (value.encode(errors="backslashreplace") if isinstance(value, str) else to_json(value)).decode()


def csv_line(values: Iterable[Any]) -> str:
    """Format a header or a row of JSON values, with its line ending."""
    texts = (cell_text(value) or "" for value in values)
    line = io.StringIO()
    csv.writer(line).writerow(f"'{text}" if _is_formula(text) or unmarked(text) != text else text for text in texts)
    return line.getvalue()


def unmarked(cell: str) -> str:
    """Return a cell without its text marker, unless that `is_ambiguous`."""
    return cell[1:] if _may_be_marked(cell) and not is_ambiguous(cell) else cell


def is_ambiguous(cell: str) -> bool:
    """Return whether a cell's text marker may instead open a quotation, such as '@' in a question."""
    return _may_be_marked(cell) and len(_QUOTE.findall(cell.lstrip("'"))) % 2 == 1


def _may_be_marked(cell: str) -> bool:
    return cell.startswith("'") and _is_formula(cell.lstrip("'"))


def _is_formula(text: str) -> bool:
    return text.startswith(_FORMULA_STARTS) and not _SIGNED_NUMBER.fullmatch(text)
