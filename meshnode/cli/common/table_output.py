"""Writes a run's input and output columns as CSV, JSON Lines or Parquet.

Rows are spooled to disk, because the columns and their types are known only after the last row.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

from meshnode.cli.common.output_files import OutputFile, publish
from meshnode.core.host.atomic_files import is_stream
from meshnode.core.text.csv_text import cell_text, csv_line
from meshnode.core.text.json_text import from_json, to_json
from meshnode.errors import ConfigError
from meshnode.evaluation.results import Row
from meshnode.evaluation.table_export import error_line, metric_columns, plain

BATCH_ROWS = 5_000
INPUT, OUTPUT, RUN = "input", "prediction", "run"


def table_format(path: Path) -> str:
    """Return the suffix that selects an output's format. Raises ConfigError."""
    suffix = path.suffix.lower()
    if suffix == ".parquet" and find_spec("pyarrow") is None:
        raise ConfigError(f"--out {path}: writing Parquet needs pyarrow: pip install 'meshnode[parquet]'")
    if suffix in (".csv", ".jsonl", ".parquet"):
        return suffix
    if is_stream(path):
        return ".jsonl"
    raise ConfigError(f"--out {path}: end its name in .csv, .jsonl or .parquet to select the format")


class TableOutput:
    """Collects rows for a file, which stays unchanged until `commit`. Raises MeshError."""

    def __init__(self, path: Path, *, scored: bool) -> None:
        self._format = table_format(path)
        self._scored = scored
        self._fields: dict[str, dict[str, None]] = {INPUT: {}, OUTPUT: {}, RUN: {}}
        self._stack = ExitStack()
        self.file = self._stack.enter_context(closing(OutputFile("--out", path)))
        with self.file.reporting_errors():
            self._spool = self._stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self.count = 0

    def add(self, row: Row) -> None:
        """Append a row."""
        outcome: dict[str, Any] = {"score": row.score} if self._scored else {}
        outcome |= metric_columns(row)
        if row.error is not None:
            outcome["error"] = error_line(row)
        groups = {INPUT: _as_fields(INPUT, row.example), OUTPUT: _as_fields(OUTPUT, row.prediction), RUN: outcome}
        for group, fields in groups.items():
            self._fields[group].update(dict.fromkeys(fields))
        with self.file.reporting_errors():
            self._spool.write(to_json(groups) + b"\n")
        self.count += 1

    def commit(self) -> None:
        """Write the table and replace the file."""
        with self.file.reporting_errors():
            {".csv": self._write_csv, ".jsonl": self._write_jsonl, ".parquet": self._write_parquet}[self._format]()
        publish(self.file)

    def close(self) -> None:
        """Discard the temporary files."""
        with suppress(OSError):  # a failed write was already reported
            self._stack.close()

    def _columns(self) -> dict[str, tuple[str, str]]:
        """Map column names to (group, field). A name that is taken gets its group as a prefix."""
        columns: dict[str, tuple[str, str]] = {}
        for group, fields in self._fields.items():
            for field in fields:
                name = field
                while name in columns:
                    name = f"{group}.{name}"
                columns[name] = group, field
        return columns

    def _records(self) -> Iterator[dict[str, Any]]:
        columns = self._columns()
        self._spool.seek(0)
        for line in self._spool:
            groups: dict[str, dict[str, Any]] = from_json(line)
            yield {name: groups[group].get(field) for name, (group, field) in columns.items()}

    def _batches(self) -> Iterator[dict[str, list[Any]]]:
        records = self._records()
        while batch := list(islice(records, BATCH_ROWS)):
            yield {name: [record[name] for record in batch] for name in batch[0]}

    def _write_jsonl(self) -> None:
        for record in self._records():
            self.file.write(to_json(record).decode() + "\n")

    def _write_csv(self) -> None:
        self.file.write(csv_line(self._columns()))
        for record in self._records():
            self.file.write(csv_line(record.values()))

    def _write_parquet(self) -> None:
        import pyarrow  # type: ignore[import-untyped] # no stubs
        from pyarrow import parquet

        types = dict.fromkeys(self._columns(), pyarrow.null())
        as_text: set[str] = set()
        # The second pass checks early batches against types that later ones widened.
        for batch in (batch for _ in range(2) for batch in self._batches()):
            for name in batch.keys() - as_text:
                try:
                    both = [pyarrow.schema({name: kind}) for kind in (types[name], pyarrow.array(batch[name]).type)]
                    merged = pyarrow.unify_schemas(both, promote_options="permissive")
                    types[name] = pyarrow.array(batch[name], merged.types[0]).type
                except pyarrow.ArrowException, OverflowError, UnicodeError:
                    as_text.add(name)
        as_text.update(name for name, kind in types.items() if "struct<>" in str(kind))  # Parquet has no empty struct
        schema = pyarrow.schema(types | dict.fromkeys(as_text, pyarrow.string()))
        with parquet.ParquetWriter(self.file.binary, schema) as writer:
            for batch in self._batches():
                texts = {name: [cell_text(value) for value in batch[name]] for name in as_text}
                writer.write_table(pyarrow.table(batch | texts, schema))


def _as_fields(name: str, value: Any) -> dict[str, Any]:
    data = plain(value)
    if data is None:
        return {}
    return data if isinstance(data, dict) else {name: data}
