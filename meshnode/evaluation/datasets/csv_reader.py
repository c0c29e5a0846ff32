"""Reads examples from CSV or TSV with a header row.

Spreadsheet exports vary by locale: commas, semicolons or tabs; UTF-8 with a BOM, UTF-16 or a code page; title and blank
rows. The delimiter is the one that splits rows evenly, and the header is the first full-width row. Cells stay strings,
preserving "007" and "1.10". An ambiguous delimiter or a malformed row is an error.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES, Text

SAMPLE_LINES = 200
_QUOTES = "quote any cell that contains a delimiter or a line break"
_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs"}
_HINT = re.compile(r"\s*\"?sep=(.)\"?\s*", re.IGNORECASE)  # Excel's first-line delimiter hint


@dataclass(frozen=True)
class _CsvDialect:
    """A CSV dialect. `quoting` and `skips_space` are passed to the csv module."""

    delimiter: str
    quoting: Literal[0, 3] = csv.QUOTE_MINIMAL
    skips_space: bool = False

    def rows(self, lines: Iterable[str]) -> Iterator[list[str]]:
        return csv.reader(
            lines, delimiter=self.delimiter, quoting=self.quoting, skipinitialspace=self.skips_space, strict=True
        )


def read_table(text: Text, *, has_table_extension: bool) -> Iterator[dict[str, str]]:
    """Yield each row as a dict of strings. `text` must preserve line endings, which cells may contain.

    has_table_extension: the file extension indicates a table, so a single column is accepted. Raises InvalidInput, with
    the line number, for malformed or ambiguous input.
    """
    csv.field_size_limit(max(csv.field_size_limit(), MAX_LINE_BYTES))
    lines = text.lines()
    sample = list(itertools.islice(lines, SAMPLE_LINES))
    skipped = 0
    if sample and (hint := _HINT.fullmatch(sample[0])):
        dialect, skipped = _CsvDialect(hint[1]), 1
    else:
        dialect = _detect_dialect(sample, text.name, has_table_extension=has_table_extension)
    rows = dialect.rows(itertools.chain(sample[skipped:], lines))
    names: list[str] = []
    width = _usual_width(_sampled(dialect, sample[skipped:]))
    while True:
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise _bad_row(text.name, rows, skipped, f"{error}; escape a quote inside a cell by doubling it") from None
        if row is None:
            return
        if not any(cell.strip() for cell in row):
            continue
        if not names:
            if is_header(row, width):
                try:
                    names = column_names(row)
                except InvalidInput as error:
                    raise _bad_row(text.name, rows, skipped, str(error)) from None
            continue
        if any(cell.strip() for cell in row[len(names) :]) or (len(row) == 1 < len(names)):
            detail = f"{len(row)} cells, but {len(names)} columns: {', '.join(filter(None, names))}"
            raise _bad_row(text.name, rows, skipped, f"{detail}; {_QUOTES}")
        yield {name: cell for name, cell in itertools.zip_longest(names, row[: len(names)], fillvalue="") if name}


def column_names(header: Sequence[str]) -> list[str]:
    """Return a header's names, "" for an unnamed column. Raises InvalidInput if one is repeated."""
    names = [cell.strip().strip("\ufeff") for cell in header]
    if twice := [name for name, count in Counter(filter(None, names)).items() if count > 1]:
        raise InvalidInput(f"two columns are called {twice[0]!r}; rename one")
    return names


def _detect_dialect(sample: Sequence[str], name: str, *, has_table_extension: bool) -> _CsvDialect:
    """Detect the dialect that splits the rows below the header most consistently."""
    fits: dict[_CsvDialect, tuple[bool, float]] = {}
    for dialect in map(_dialect_for, _DELIMITERS, itertools.repeat(sample)):
        rows = _sampled(dialect, sample) or []
        if (width := _usual_width(rows)) > 1:
            header = next((index for index, row in enumerate(rows) if is_header(row, width)), len(rows))
            table = rows[header:]
            alike = sum(len(row) == width for row in table)
            fits[dialect] = alike == len(table), alike / len(rows)
    found = [dialect for dialect, fit in fits.items() if fit == max(fits.values())]
    if len(found) > 1:
        detail = " and ".join(_DELIMITERS[dialect.delimiter] for dialect in found)
        raise InvalidInput(
            f"{name}: {detail} split its rows equally well; add a first line such as sep=; to choose one"
        )
    if found:
        return found[0]
    if has_table_extension:
        return _CsvDialect(",")
    raise InvalidInput(
        f"{name}: neither JSON nor a table with commas, semicolons or tabs; each line must be one JSON object, or save "
        'the table as "CSV UTF-8"'
    )


def _dialect_for(delimiter: str, sample: Sequence[str]) -> _CsvDialect:
    if delimiter == "\t":
        # Many TSV writers do not quote, so a lone quote is an ordinary character.
        dialect = _CsvDialect(delimiter)
        return dialect if _sampled(dialect, sample) is not None else _CsvDialect(delimiter, csv.QUOTE_NONE)
    first = next((line for line in sample if delimiter in line), "")
    return _CsvDialect(delimiter, skips_space=first.count(f"{delimiter} ") == first.count(delimiter))


def _sampled(dialect: _CsvDialect, sample: Sequence[str]) -> list[list[str]] | None:
    """Parse the sample's non-blank rows, or return None if this dialect fails."""
    rows: list[list[str]] = []
    reader = dialect.rows(sample)
    try:
        rows.extend(row for row in reader if any(cell.strip() for cell in row))
    except csv.Error:
        # Only the last row of a truncated sample may end inside a cell.
        if reader.line_num < len(sample) or len(sample) < SAMPLE_LINES:  # type: ignore[attr-defined]
            return None
    return rows


def _usual_width(rows: Sequence[Sequence[str]] | None) -> int:
    """Return the most common row width. Ties go to the first width above 1."""
    widths = Counter(len(row) for row in rows or ())
    return max(widths, key=lambda width: (widths[width], width > 1), default=1)


def is_header(row: Sequence[str], width: int) -> bool:
    """Return whether a row is a header: full width and without gaps, apart from pandas' unnamed index."""
    filled = [bool(cell.strip()) for cell in row]
    first, last = filled.index(True), len(filled) - filled[::-1].index(True)
    return len(row) >= width and all(filled[first:last]) and (last - first > 1 or width == 1 or first > 0)


def _bad_row(name: str, rows: Iterator[list[str]], skipped: int, problem: str) -> InvalidInput:
    return InvalidInput(f"{name}, line {rows.line_num + skipped}: {problem}")  # type: ignore[attr-defined]
