"""Reads examples from CSV or TSV.

Spreadsheet exports vary by locale: commas, semicolons or tabs; title and blank rows. The delimiter is the one that
splits rows evenly; `table_layout` finds the header. Cells stay strings, preserving "007" and "1.10". An ambiguous
delimiter or a malformed row is an error.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.data_warnings import warn_of_data
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES, Text
from meshnode.evaluation.datasets.table_layout import Row, examples_of

SAMPLE_LINES = 200
_QUOTES = "quote any cell that contains a delimiter or a line break"
_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs"}
_FENCE = re.compile(r"```+ ?\w*\s*")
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


def read_table(text: Text, *, has_table_extension: bool, header: bool = True) -> Iterator[dict[str, str]]:
    """Yield each row as a dict of strings. `text` must preserve line endings, which cells may contain.

    has_table_extension: the file extension indicates a table, so a single column is accepted. Raises InvalidInput, with
    the line number, for malformed or ambiguous input.
    """
    csv.field_size_limit(max(csv.field_size_limit(), MAX_LINE_BYTES))
    lines = text.lines()
    sample = list(itertools.islice(lines, SAMPLE_LINES))
    if sample and _FENCE.fullmatch(sample[0]):
        raise InvalidInput(f"{text.name}, line 1: a code fence; keep only its contents")
    skipped = 0
    if sample and (hint := _HINT.fullmatch(sample[0])):
        dialect, skipped = _CsvDialect(hint[1]), 1
    else:
        dialect = _detect_dialect(sample, text.name, has_table_extension=has_table_extension)
    width = _usual_width(_sampled(dialect, sample[skipped:]))

    def check(row: Row, names: Sequence[str]) -> None:
        if any(cell.strip() for cell in row.cells[len(names) :]) or (len(row.cells) == 1 < len(names)):
            detail = f"{counted(len(row.cells), 'cell')}, but {counted(len(names), 'column')}: {', '.join(names)}"
            raise InvalidInput(f"{text.name}, line {row.number}: {detail}; {_QUOTES}")

    rows = _rows(dialect, itertools.chain(sample[skipped:], lines), text.name, width, skipped + 1)
    return examples_of(rows, text.name, header=header, width=width, check=check)


def _rows(dialect: _CsvDialect, lines: Iterable[str], name: str, width: int, number: int) -> Iterator[Row]:
    """Yield the rows that are not blank, from line `number` on. Warns once of stray quotes."""
    after_gap = False
    has_warned = False
    for row_lines, parsed in _parsed(dialect, lines):
        rows, warning = _resolve_quotes(dialect, row_lines, parsed, name=name, width=width, number=number)
        if warning and not has_warned:
            warn_of_data(warning)
            has_warned = True
        for row_number, cells in enumerate(rows, number):
            is_blank = not any(cell.strip() for cell in cells)
            if not is_blank:
                yield Row(row_number, cells, after_gap)
            after_gap = is_blank
        number += len(row_lines)


def _parsed(dialect: _CsvDialect, lines: Iterable[str]) -> Iterator[tuple[list[str], list[str] | csv.Error]]:
    """Yield the lines of each row, with its cells or its error."""
    consumed: list[str] = []

    def recorded() -> Iterator[str]:
        for line in lines:
            consumed.append(line)
            yield line

    reader = dialect.rows(recorded())
    while True:
        parsed: list[str] | csv.Error
        try:
            parsed = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            parsed = error
        yield consumed.copy(), parsed
        consumed.clear()


def _resolve_quotes(
    dialect: _CsvDialect, lines: Sequence[str], parsed: list[str] | csv.Error, *, name: str, width: int, number: int
) -> tuple[list[list[str]], str]:
    """Return the rows in the lines of one parsed row, and a warning or "". Raises InvalidInput."""
    if isinstance(parsed, csv.Error):
        literal = _literal_rows(dialect, lines, width)
        if literal is None:
            problem = str(parsed).replace("\t", "\\t")
            raise InvalidInput(f"{name}, line {number}: {problem}; escape a quote inside a cell by doubling it")
        return literal, f"{name}, line {number}: a quote does not enclose its cell, so it is read as text"
    if len(lines) == 1 or not _are_whole_rows(dialect, lines, width):
        return [parsed], ""
    where = f"{name}: two quotes enclose lines {number} to {number + len(lines) - 1}"
    literal = _literal_rows(dialect, lines, width)
    if literal is None:
        advice = "if they are rows, put each such cell in quotes and double its own"
        return [parsed], f"{where}, which are read as one row; {advice}"
    return literal, f"{where}, which are read as separate rows, with the quotes as text"


def _literal_rows(dialect: _CsvDialect, lines: Sequence[str], width: int) -> list[list[str]] | None:
    """Split lines of TSV at every tab. Returns None for another dialect, or unless each line has `width` cells."""
    tabs = {line.count("\t") for line in lines if line.strip()}
    if dialect.delimiter != "\t" or tabs != {width - 1}:
        return None
    return [line.rstrip("\r\n").split("\t") for line in lines]


def _are_whole_rows(dialect: _CsvDialect, lines: Sequence[str], width: int) -> bool:
    """Return whether the lines of one quoted row look like rows themselves, as between two stray quotes."""
    lines = [line for line in lines if line.strip()]
    if width == 1:  # any line could be a row, so look for quoted speech, which ends with its sentence
        return lines[-1].rstrip().endswith(('."', '!"', '?"')) and all(line.rstrip()[-1] in '.!?"' for line in lines)
    # In prose a space follows a comma, and in code tabs begin a line.
    is_prose = dialect.delimiter != "\t" and not dialect.skips_space
    separator = re.escape(dialect.delimiter) + ("(?! )" if is_prose else "")
    whole = sum(len(re.findall(separator, line.lstrip("\t"))) == width - 1 for line in lines)
    return 3 * whole > 2 * len(lines)


def _detect_dialect(sample: Sequence[str], name: str, *, has_table_extension: bool) -> _CsvDialect:
    """Detect the dialect that splits the rows below the header most consistently."""
    fits: dict[_CsvDialect, tuple[bool, float]] = {}
    for dialect in map(_dialect_for, _DELIMITERS, itertools.repeat(sample)):
        rows = _sampled(dialect, sample) or []
        if (width := _usual_width(rows)) > 1:
            header = next((index for index, row in enumerate(rows) if len(row) >= width), len(rows))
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
