"""Warns about rows of a table that are not examples: units below the header, and totals at the end."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice

from meshnode.evaluation.datasets.data_warnings import warn_of_data

_SAMPLE_ROWS = 20
_TOTAL = re.compile(
    r"\W*(?:(?:grand |sub-?)?totals?|sum|average|mean|summe|gesamt\w*|insgesamt|totale|totaal|somme|suma"
    r"|合計|合计|总计)(?: \(.*\))?\W*",
    re.IGNORECASE,
)
_UNIT = re.compile(
    r"[(\[][^\d()\[\]]{1,20}[)\]]|(?:in )?(?:[%$€£¥]|°[CF]|[kmcµ]?[mgl]|m?s|min|h|k?Wh?|USD|EUR|GBP|years?|days?)"
    r"(?:[²³]|/\w{1,3})?"
)


def warn_of_summary_rows(rows: Iterable[dict[str, str]], name: str) -> Iterator[dict[str, str]]:
    """Pass all rows through, with a DataWarning for a first row of units or a last row of totals."""
    rows = iter(rows)
    sample = list(islice(rows, _SAMPLE_ROWS))
    if len(sample) > 1 and _is_units(sample[0], sample[1:]):
        _warn(name, "first", "units", sample[0])
    sums = dict.fromkeys(sample[0], 0.0) if sample else {}  # of the numeric columns, without the last row
    last: dict[str, str] = {}
    count = labeled = 0
    for row in chain(sample, rows):
        if last:
            count += 1
            if _has_label(last):
                labeled += 1
            sums = {key: total + value for key, total in sums.items() if (value := _number(last[key])) is not None}
        last = dict(row)  # the consumer may change its own
        yield row
    if count and ((_has_label(last) and 2 * labeled < count) or (count > 2 and _is_sum(last, sums))):
        _warn(name, "last", "totals", last)


def _is_units(first: Mapping[str, str], others: list[dict[str, str]]) -> bool:
    """Whether a row lists units: it has one in a column where other rows do not, and no example text."""
    filled = {key: cell.strip() for key, cell in first.items() if cell.strip(" -")}
    if not filled:  # only dashes, for columns without a unit
        return True
    numeric = {key for key in first if all(_number(row[key]) is not None for row in others)}
    units = {
        key
        for key, cell in filled.items()
        if _UNIT.fullmatch(cell) and not any(_UNIT.fullmatch(row[key].strip()) for row in others)
    }
    words = {key for key in numeric & filled.keys() if not any(letter.isdigit() for letter in filled[key])}
    rest = [filled[key] for key in filled.keys() - units - words]
    if units:
        return not rest or (bool(units & numeric) and all(len(cell.split()) == 1 for cell in rest))
    return bool(words) and len(others) > 1 and all(cell.lower() in ("text", "unit", "units") for cell in rest)


def _has_label(row: Mapping[str, str]) -> bool:
    return _TOTAL.fullmatch(next((cell for cell in row.values() if cell.strip()), "")) is not None


def _is_sum(row: Mapping[str, str], sums: Mapping[str, float]) -> bool:
    """Whether a row holds totals: some cells are empty, and the others are the sums of their columns."""
    filled = [key for key, cell in row.items() if cell.strip()]
    return 0 < len(filled) < len(row) and all(
        key in sums and math.isclose(_number(row[key]) or math.nan, sums[key]) for key in filled
    )


def _number(cell: str) -> float | None:
    with suppress(ValueError):
        return float(cell.strip(" $€£%").replace(",", ""))
    return None


def _warn(name: str, position: str, what: str, row: Mapping[str, str]) -> None:
    cells = ", ".join(cell.strip()[:20] for cell in row.values() if cell.strip())[:80]
    message = f"{name}: the {position} row looks like {what} ({cells}), but counts as an example; delete it if so"
    warn_of_data(message)
