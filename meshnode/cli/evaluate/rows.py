"""Writes an evaluation's rows to a file and a JUnit report, and tracks the worst rows.

Rows are streamed in example order, so memory use is constant.
"""

from __future__ import annotations

import heapq
import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from types import TracebackType
from typing import IO, Any
from xml.sax.saxutils import escape, quoteattr

from msgspec.structs import replace

from channels.text import readable
from meshnode.cli.common.output import print_status
from meshnode.cli.common.output_files import OutputFile, publish
from meshnode.core.host.atomic_files import is_stream
from meshnode.core.text.json_text import to_json
from meshnode.errors import InvalidInput
from meshnode.evaluation.results import Row, row_from_json
from meshnode.evaluation.table_export import CsvLines, plain

WORST = 3
_EXECUTION_FIELDS = ("node", "seconds")
_NO_XML = re.compile("[^\\t\\n\\r\\x20-\\ud7ff\\ue000-\\ufffd\\U00010000-\\U0010ffff]")


class EvalRowWriter:
    """Consumes rows as they arrive and writes them to `out` and `junit`.

    examples: a second pass over the data, to pair inputs with results. all_of_them: spool all rows for `--json`.
    """

    def __init__(
        self,
        examples: Iterable[Mapping[str, Any]] | None,
        *,
        out: Path | None = None,
        junit: Path | None = None,
        all_of_them: bool = False,
    ) -> None:
        self._examples = iter(examples) if examples is not None else None
        self._out, self._junit = out, junit
        self._stack = ExitStack()
        self._spool: IO[str] | None = None
        self._file: OutputFile | None = None
        self._report: OutputFile | None = None
        self._all = all_of_them
        self._lines = CsvLines()
        self.count = 0
        self.predicted: list[str] = []  # the program's output field names
        self.correct: Row | None = None  # the first row with a full score
        self._worst: list[tuple[float, int, int, Row]] = []

    def __enter__(self) -> EvalRowWriter:
        """Open the outputs, which stay unchanged until `commit`. Raises MeshError."""
        if self._out is not None and self._out.suffix not in (".jsonl", ".csv") and not is_stream(self._out):
            raise InvalidInput(f"--out {self._out}: end its name in .jsonl or .csv to select the format")
        self._file = self._open(self._out, "--out")
        self._report = self._open(self._junit, "--junit")
        if self._all:
            self._spool = self._stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8"))
        if self._report is not None:
            self._report.write('<?xml version="1.0" encoding="UTF-8"?>\n<testsuite name="meshnode eval">\n')
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.close()

    def commit(self, *, all_failed: bool = False) -> None:
        """Publish the outputs of a finished evaluation. Raises MeshError.

        all_failed: errors alone replace no earlier rows. They do replace the report, or CI would show an old pass.
        """
        files = []
        if self._file is not None:
            if all_failed and self._file.replaces_content:
                print_status(f"--out {self._out} keeps its earlier result, because no example succeeded")
            else:
                files.append(self._file)
        if self._report is not None:
            self._report.write("</testsuite>\n")
            files.append(self._report)
        publish(*files)

    def take(self, row: dict[str, Any]) -> None:
        """Process the next row."""
        self.count += 1
        example = next(self._examples, None) if self._examples is not None else row.pop("example", None)
        if self._spool is not None:
            self._spool.write(
                json.dumps({name: one for name, one in row.items() if name not in _EXECUTION_FIELDS}) + "\n"
            )
        if not self.predicted and isinstance(row["prediction"], Mapping):
            self.predicted = list(row["prediction"])
        if self._file is not None:
            self._write(self._file, row, example)
        if self._report is not None:
            self._report.write(_case(row))
        if row["score"] < 1 or row["error"]:
            entry = (-row["score"], int(row["error"] is not None), -row["index"], parse_row(row, example))
            if len(self._worst) < WORST:
                heapq.heappush(self._worst, entry)
            else:
                heapq.heappushpop(self._worst, entry)
        elif self.correct is None:
            self.correct = parse_row(row, example)

    def worst(self) -> list[Row]:
        """Return the lowest-scoring rows, failures first, excluding correct rows."""
        return [row for *_, row in sorted(self._worst, key=lambda one: one[:3], reverse=True)]

    def all(self) -> Iterator[str]:
        """Yield each row's JSON after the evaluation has finished."""
        assert self._spool is not None
        self._spool.seek(0)
        for line in self._spool:
            yield line.rstrip("\n")

    def _open(self, path: Path | None, option: str) -> OutputFile | None:
        return None if path is None else self._stack.enter_context(closing(OutputFile(option, path)))

    def _write(self, file: OutputFile, row: dict[str, Any], example: Mapping[str, Any] | None) -> None:
        if self._out is not None and self._out.suffix == ".csv":
            details = {name: row[name] for name in _EXECUTION_FIELDS}
            file.write(self._lines.line(replace(parse_row(row, example), **details)))
        else:
            file.write(to_json({"example": None if example is None else plain(example), **row}).decode() + "\n")


def parse_row(row: Mapping[str, Any], example: Any) -> Row:
    """Combine a streamed row with its example, leaving out where and how long it ran."""
    return replace(row_from_json(row), example=example, node="", seconds=0.0)


def _case(row: dict[str, Any]) -> str:
    """Format a row as a JUnit test case. A score of 0 is a failure."""
    head = f'  <testcase classname="eval" name="example {row["index"]}"'
    if error := row["error"]:
        message = quoteattr(_xml(error["message"]))
        return f"{head}><error message={message}>{escape(_xml(error['traceback']))}</error></testcase>\n"
    if not row["score"]:
        details = escape(_xml(json.dumps(row["prediction"], ensure_ascii=False)))
        return f'{head}><failure message="score 0">{details}</failure></testcase>\n'
    return f"{head}/>\n"


def _xml(text: str) -> str:
    """Escape the characters that XML does not allow."""
    return _NO_XML.sub(lambda found: f"\\x{ord(found[0]):02x}", readable(text))
