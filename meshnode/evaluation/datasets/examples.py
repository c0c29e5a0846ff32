"""Streams examples from one or more data files."""

from __future__ import annotations

import copy
import glob
import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import path_of
from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.column_mapping import Columns, parse_columns, renamed
from meshnode.evaluation.datasets.columnar import read_columnar
from meshnode.evaluation.datasets.csv_reader import read_table
from meshnode.evaluation.datasets.file_source import STANDARD_INPUT, Source, Text, check_encoding, opened
from meshnode.evaluation.datasets.json_reader import read_json
from meshnode.evaluation.datasets.summary_rows import warn_of_summary_rows
from meshnode.evaluation.datasets.workbook import read_workbook

_JSON = frozenset({".jsonl", ".ndjson", ".json", ".jsonlines"})
_TABLES = frozenset({".csv", ".tsv", ".tab"})
_YAML = frozenset({".yaml", ".yml"})

_JSON_START = re.compile(r'(\[\s*)?\{\s*("[^"]*"\s*:|\})')  # of an object, or of an array of objects
_TAG = re.compile(r"""[\[{]+[^\[\]{}"',\n]+[\]}]""")  # such as [urgent] or {{name}}
_NEXT_CELL = re.compile(r"\t *\S|[,;] *[^\s{]")


class DataFiles(Iterable[dict[str, Any]]):
    """An iterable over the examples in files. Each iteration streams the files again, in order.

    Raises InvalidInput, with the file and line, for unreadable or empty files.
    """

    def __init__(
        self,
        paths: Iterable[str | Path],
        columns: Columns | None = None,
        *,
        header: bool = True,
        encoding: str | None = None,
    ) -> None:
        check_encoding(encoding)
        self.paths = [path for given in paths for path in _expanded(given)]
        self._columns = parse_columns(columns)
        self._header = header
        self._encoding = encoding

    def with_default_encoding(self, encoding: str) -> DataFiles:
        """Return the same files, to be read in this encoding unless they were given one."""
        files = copy.copy(self)
        files._encoding = self._encoding or encoding
        return files

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for path in self.paths:
            count = 0
            for count, example in enumerate(read_file(path, header=self._header, encoding=self._encoding), 1):
                try:
                    yield renamed(example, self._columns) if self._columns else example
                except InvalidInput as error:
                    raise InvalidInput(f"{path}, example {count}: {error}") from None
            if not count:
                advice = "write one JSON object per line, or a table with rows below its header"
                if self._encoding is not None:
                    advice = f"check that its encoding is {self._encoding}, and {advice}"
                raise InvalidInput(f"{path}: the file contains no examples; {advice}")

    @property
    def can_be_read_again(self) -> bool:
        """Whether the files can be iterated again; False for standard input and pipes."""
        return all(os.path.isfile(path) for path in self.paths)


def read_examples(
    *paths: str | Path, columns: Columns | None = None, header: bool = True, encoding: str | None = None
) -> DataFiles:
    """Return the examples of data files: JSON, CSV, TSV, Excel, Parquet or Arrow, compressed or not.

    Args:
        *paths: files, or patterns such as "data/*.csv"; `-` is standard input.
        columns: maps a field to the column that has it: `{"question": "prompt"}` or "question=prompt".
        header: with False, every row of a table is an example, with the fields `column1`, `column2` and so on, which
            `columns` can take by position: "question=1,answer=2".
        encoding: of text files without a byte order mark, such as "cp1252"; by default UTF-8.

    Raises:
        InvalidInput: the encoding is unknown, or a file is missing, empty, malformed or in another encoding. This may
            be raised only during the iteration.

    Examples:
        >>> examples = list(meshnode.read_examples("support.csv"))
        >>> examples[0]
        {'ticket': 'Refund the double charge on this invoice', 'answer': 'billing'}
    """
    return DataFiles(paths, columns, header=header, encoding=encoding)


def read_file(path: str | Path, *, header: bool = True, encoding: str | None = None) -> Iterator[dict[str, Any]]:
    """Yield one file's examples without column mapping."""
    with opened(path) as source:
        if source.is_parquet or source.is_arrow:
            yield from read_columnar(source)
            return
        if source.is_workbook:
            yield from warn_of_summary_rows(read_workbook(source, header=header), source.name)
            return
        source.refuse_other_kinds()
        suffix = _suffix(source)
        if _is_json(source.head.decode(source.encoding(encoding), "replace"), suffix):
            with Text(source, encoding) as text:
                yield from read_json(text)
            return
        if suffix in _YAML:
            line = 'python -c "import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.stdin)))"'
            raise InvalidInput(f"{source.name}: YAML; convert it: {line} < {path} > {Path(path).stem}.json")
        with Text(source, encoding, newline="") as text:
            rows = read_table(text, has_table_extension=suffix in _TABLES, header=header)
            yield from warn_of_summary_rows(rows, source.name)


def _is_json(head: str, suffix: str) -> bool:
    """Tell JSON from a table, whose first cell may also begin with a bracket."""
    head = head.lstrip(" \t\r\n\x1e")
    if suffix in _JSON or not head:
        return True
    if suffix in _TABLES:
        begins_as_json = _JSON_START.match(head) is not None
    else:  # malformed JSON counts too, so that the error explains it
        begins_as_json = head.startswith(("{", "[")) and not _TAG.match(head)
    return begins_as_json and not _begins_with_json_cell(head)


def _begins_with_json_cell(head: str) -> bool:
    """Return whether the text begins with a JSON value that another cell follows on its line."""
    try:
        _, end = json.JSONDecoder().raw_decode(head)
    except ValueError, RecursionError:
        return False
    return _NEXT_CELL.match(head, end) is not None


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
