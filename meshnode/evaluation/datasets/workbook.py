"""Reads examples from an Excel workbook (.xlsx) with openpyxl. Cells become strings, as in a CSV file."""

from __future__ import annotations

import datetime
import io
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.data_warnings import DataWarning, warn_of_data
from meshnode.evaluation.datasets.file_source import Source
from meshnode.evaluation.datasets.table_layout import Row, examples_of

_PADDED = re.compile(r"0+(?:\.(0+))?")
_PERCENT = re.compile(r"0(?:\.0+)?%")


def read_workbook(source: Source, *, header: bool = True) -> Iterator[dict[str, str]]:
    """Yield the rows of the first visible sheet that has any. Raises InvalidInput."""
    import openpyxl  # type: ignore[import-untyped,import-not-found,unused-ignore] # no stubs; slow to import

    # A zip archive is read from its end, which a pipe cannot do.
    file = source.stream if source.stream.seekable() and not source.packed else io.BytesIO(source.stream.read())
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="openpyxl")  # about styles and extensions that it does not keep
            values, formulas = (
                openpyxl.load_workbook(file, read_only=True, data_only=data_only) for data_only in (True, False)
            )
        with closing(values), closing(formulas):
            sheets = [one for one in values.worksheets if one.sheet_state == "visible" and _has_cells(one)]
            if len(sheets) > 1:
                others = ", ".join(repr(one.title) for one in sheets[1:])
                message = f"{source.name}: reading the sheet {sheets[0].title!r}, not {others}; move another one first"
                warn_of_data(message)
            for sheet in sheets[:1]:
                yield from _examples(_rows(sheet, formulas[sheet.title], source.name), source.name, header=header)
    except InvalidInput, DataWarning:  # the latter where warnings are errors
        raise
    except Exception as error:  # openpyxl passes on whatever its zip and XML readers raise
        raise InvalidInput(f"{source.name}: damaged Excel workbook ({error}); save it again as .xlsx") from None


def _has_cells(sheet: Any) -> bool:
    sheet.reset_dimensions()  # some writers record a wrong size, which would drop rows
    return any(value is not None for row in sheet.iter_rows(values_only=True) for value in row)


def _rows(sheet: Any, formulas: Any, name: str) -> Iterator[Row]:
    """Yield each non-blank row with its number."""
    formulas.reset_dimensions()
    written = enumerate(formulas.iter_rows(), 1)  # advanced only to explain a cell without a value
    previous = 0
    for number, cells in enumerate(sheet.iter_rows(), 1):
        if blanks := [cell for cell in cells if cell.value is None and cell.data_type == "n" and hasattr(cell, "row")]:
            row = next(row for at, row in written if at == number)
            if unsaved := next((cell for cell in blanks if row[cell.column - 1].data_type == "f"), None):
                problem = f"the formula in {unsaved.coordinate} has no stored result"
                raise InvalidInput(f"{name}: {problem}; open the workbook and save it again")
        if failed := next((cell for cell in cells if cell.data_type == "e"), None):
            warn_of_data(f"the workbook has cells with the error {failed.value}")
        texts = [_text_of(cell.value, cell.number_format or "") for cell in cells]
        while texts and not texts[-1].strip():
            texts.pop()
        if texts:
            yield Row(number, texts, after_gap=number > previous + 1)
            previous = number


def _examples(rows: Iterator[Row], name: str, *, header: bool) -> Iterator[dict[str, str]]:
    def check(row: Row, names: Sequence[str]) -> None:
        if len(row.cells) > len(names):
            columns = ", ".join(names)
            raise InvalidInput(f"{name}: row {row.number} has a cell beyond the columns {columns}; give it a header")

    return examples_of(rows, name, header=header, width=None, check=check)


def _text_of(value: Any, number_format: str) -> str:
    """Return a cell's text as entered. Its number format may add zeros or a percent sign, but never rounds."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, datetime.datetime):
        return value.isoformat(" ").removesuffix(" 00:00:00")
    if isinstance(value, str):
        return value.replace("_x000D_", "\r")
    if not isinstance(value, int | float):
        return str(value)
    if _PERCENT.fullmatch(number_format):
        return f"{100 * value:.15g}%"
    if padded := _PADDED.fullmatch(number_format):
        width = len(number_format)
        if value < 0:
            width += 1  # for the sign
        text = f"{value:0{width}.{len(padded[1] or '')}f}"
        if float(text) == value:
            return text
    return str(value) if isinstance(value, int) else f"{value:.15g}"  # Excel keeps 15 digits
