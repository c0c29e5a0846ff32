"""Reads numbers with any separators: "1,234.5", "1.234,5", "1 234,5", "1'234.5" and "1,23,456".

One point or comma before exactly three digits is ambiguous: "1.500" is 1.5 in English, and 1500 in German.
"""

from __future__ import annotations

import re

from meshnode.core.run_warnings import EXAMPLE, warn

NUMERAL = re.compile(r"\d(?<![\d.,^]\d)(?:(?<![A-Za-z]\d)\d{0,2}(?:[ ']\d{3})+(?:[.,]\d+)?(?!\d)|(?:[\d.,]*\d)?)")
AMBIGUOUS = re.compile(r"[1-9](?<!\d\d)(?<!\d[.,]\d)\d{0,2}[.,]\d{3}(?![.,]?\d)")

_PARTS = re.compile(
    r"(?P<whole>\d+|\d{1,3}(?P<group>[., '])(?:\d{2,3}(?P=group))*\d{3})"
    r"(?:(?!(?P=group))(?P<mark>[.,])(?P<fraction>\d+))?"
)
OTHER_MARK = {".": ",", ",": "."}


def plain_numeral(numeral: str, decimal_mark: str) -> str:
    """Write a match of `NUMERAL` as Python does; a date or a list stays. decimal_mark: applies if it is ambiguous."""
    if numeral.isdecimal():
        return numeral
    if AMBIGUOUS.fullmatch(numeral):
        return numeral.replace(OTHER_MARK[decimal_mark], "").replace(",", ".")
    parts = _PARTS.fullmatch(numeral)
    if parts is None:
        return numeral
    whole = parts["whole"].replace(parts["group"] or " ", "")
    fraction = parts["fraction"] or ""
    return f"{whole}.{fraction}" if fraction.strip("0") else whole


def decimal_marks(text: str) -> set[str]:
    """Return the decimal marks that a text's unambiguous numbers have or imply."""
    numerals = (one for one in NUMERAL.findall(text) if not AMBIGUOUS.fullmatch(one))
    found = filter(None, map(_PARTS.fullmatch, numerals))
    return {mark for parts in found if (mark := parts["mark"] or OTHER_MARK.get(parts["group"]))}


def warn_of_reading(numeral: str, reading: str) -> None:
    """Name an ambiguous number whose other reading would change a score."""
    warn(
        "a score depends on whether a point or comma groups thousands; ask for numbers without grouping"
        f"{EXAMPLE}{numeral!r} was read as {reading}"
    )
