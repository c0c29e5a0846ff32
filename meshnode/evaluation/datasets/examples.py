"""Streams examples from one or more data files."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import path_of
from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.code_pages import page_of
from meshnode.evaluation.datasets.column_mapping import Columns, parse_columns, renamed
from meshnode.evaluation.datasets.columnar import read_columnar
from meshnode.evaluation.datasets.csv_reader import read_table
from meshnode.evaluation.datasets.file_source import STANDARD_INPUT, Source, opened
from meshnode.evaluation.datasets.json_reader import read_json
from meshnode.evaluation.datasets.summary_rows import warn_of_summary_rows
from meshnode.evaluation.datasets.workbook import read_workbook

_JSON = frozenset({".jsonl", ".ndjson", ".json", ".jsonlines"})
_TABLES = frozenset({".csv", ".tsv", ".tab"})
_YAML = frozenset({".yaml", ".yml"})


class DataFiles(Iterable[dict[str, Any]]):
    """An iterable over the examples in files. Each iteration streams the files again, in order.

    Raises InvalidInput, with the file and line, for unreadable or empty files.
    """

    def __init__(self, paths: Iterable[str | Path], columns: Columns | None = None, *, header: bool = True) -> None:
        self.paths = [path for given in paths for path in _expanded(given)]
        self._columns = parse_columns(columns)
        self._header = header

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for path in self.paths:
            count = 0
            for count, example in enumerate(read_file(path, header=self._header), 1):
                try:
                    yield renamed(example, self._columns) if self._columns else example
                except InvalidInput as error:
                    raise InvalidInput(f"{path}, example {count}: {error}") from None
            if not count:
                advice = "write one JSON object per line, or a table with rows below its header"
                raise InvalidInput(f"{path}: the file contains no examples; {advice}")

    @property
    def can_be_read_again(self) -> bool:
        """Whether the files can be iterated again; False for standard input and pipes."""
        return all(os.path.isfile(path) for path in self.paths)


def read_examples(*paths: str | Path, columns: Columns | None = None, header: bool = True) -> DataFiles:
    """Return the examples of data files: JSON, CSV, TSV, Excel, Parquet or Arrow, compressed or not.

    Args:
        *paths: files, or patterns such as "data/*.csv"; `-` is standard input.
        columns: maps a field to the column that has it: `{"question": "prompt"}` or "question=prompt".
        header: with False, every row of a table is an example, with the fields `column1`, `column2` and so on, which
            `columns` can take by position: "question=1,answer=2".

    Raises:
        InvalidInput: a file is missing, empty or malformed. This may be raised only during the iteration.

    Examples:
        >>> examples = list(meshnode.read_examples("support.csv"))
        >>> examples[0]
        {'ticket': 'Refund the double charge on this invoice', 'answer': 'billing'}
    """
    return DataFiles(paths, columns, header=header)


def read_file(path: str | Path, *, header: bool = True) -> Iterator[dict[str, Any]]:
    """Yield one file's examples without column mapping."""
    with opened(path) as source:
        if source.is_parquet or source.is_arrow:
            yield from read_columnar(source)
            return
        if source.is_workbook:
            yield from warn_of_summary_rows(read_workbook(source, header=header), source.name)
            return
        source.refuse_other_kinds()
        if _is_json(source):
            with source.text() as text:
                yield from read_json(text)
            return
        suffix = _suffix(source)
        if suffix in _YAML:
            line = 'python -c "import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.stdin)))"'
            raise InvalidInput(f"{source.name}: YAML; convert it: {line} < {path} > {Path(path).stem}.json")
        with source.text(page_of(source), newline="") as text:
            rows = read_table(text, has_table_extension=suffix in _TABLES, header=header)
            yield from warn_of_summary_rows(rows, source.name)


def _is_json(source: Source) -> bool:
    """Detect JSON by the first character, or else by the file extension."""
    begins = source.head.lstrip(b"\xef\xbb\xbf\xff\xfe\0 \t\r\n\x1e")[:1]
    return begins in (b"{", b"[") or not begins or _suffix(source) in _JSON


def _suffix(source: Source) -> str:
    suffixes = [suffix.lower() for suffix in source.path.suffixes]
    if source.packed and len(suffixes) > 1:
        return suffixes[-2]
    return suffixes[-1] if suffixes else ""


def _expanded(given: str | Path) -> list[str]:
    """Expand a path or glob pattern into sorted paths. Raises InvalidInput if nothing matches."""
    if str(given) == STANDARD_INPUT:
        return [STANDARD_INPUT]
    path = str(path_of(given))
    if os.path.exists(path) or not glob.has_magic(path):
        return [path]
    found = sorted(glob.glob(path, recursive=True))
    if not found:
        raise InvalidInput(f"{path}: no file matches this pattern")
    return found
