"""Reads examples from Parquet and Arrow files, and from third-party frames, tables and datasets.

A library is imported only to read its files; in-memory objects are duck-typed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.file_source import STANDARD_INPUT, Source

_ROWS = 256  # rows converted per batch


def read_columnar(source: Source) -> Iterator[dict[str, Any]]:
    """The rows of a Parquet or Arrow file. Raises InvalidInput, also if pyarrow is not installed."""
    kind = "Parquet" if source.is_parquet else "Arrow"
    try:
        import pyarrow  # type: ignore[import-untyped] # no stubs
        from pyarrow import ipc, parquet
    except ImportError:
        raise InvalidInput(
            f"{source.name}: reading {kind} files needs pyarrow: pip install 'meshnode[parquet]'"
        ) from None
    if source.packed or str(source.path) == STANDARD_INPUT:
        raise InvalidInput(
            f"{source.name}: {kind} files cannot be piped or compressed; pass the path of the uncompressed file"
        )
    try:
        if source.is_parquet:
            with parquet.ParquetFile(source.path) as file:
                for batch in file.iter_batches(_ROWS):
                    yield from batch.to_pylist()
            return
        with pyarrow.memory_map(str(source.path)) as file:
            if source.head.startswith(b"ARROW1"):
                reader = ipc.open_file(file)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = ipc.open_stream(file)
            for batch in batches:
                yield from _sliced(batch)
    except pyarrow.ArrowException as error:
        raise InvalidInput(f"{source.name}: damaged {kind} file ({error})") from None


def rows_of(table: Any) -> Iterable[Any]:
    """Iterate lazily over an in-memory table's rows as dicts. Other objects are returned unchanged.

    Supports pandas, polars and Arrow; Hugging Face datasets already yield dicts. Raises InvalidInput for a mapping of
    datasets or columns.
    """
    if isinstance(table, Mapping):
        names = ", ".join(map(repr, list(table)[:5]))
        raise InvalidInput(
            f"a {type(table).__name__} with {names} is not a list of examples; give one of them, or rows"
        )
    module = type(table).__module__.partition(".")[0]
    if module == "pandas" and hasattr(table, "iloc"):
        return _rows_of_pandas(table)
    if module == "polars" and hasattr(table, "iter_rows"):
        rows: Iterable[Any] = table.iter_rows(named=True)
        return rows
    if module == "pyarrow" and hasattr(table, "to_batches"):
        return (row for batch in table.to_batches() for row in _sliced(batch))
    return table  # type: ignore[no-any-return] # validated on iteration


def _rows_of_pandas(frame: Any) -> Iterator[dict[str, Any]]:
    if not hasattr(frame, "columns"):
        raise InvalidInput("a Series is one column; give the DataFrame")
    if not frame.columns.is_unique:
        raise InvalidInput("the DataFrame has two columns with the same name; rename one")
    for start in range(0, len(frame), _ROWS):
        part = frame.iloc[start : start + _ROWS]
        # Missing cells become None: NaN is not equal to itself and is not valid JSON.
        for row in part.astype(object).where(part.notna(), None).to_dict("records"):
            yield {str(name): value for name, value in row.items()}


def _sliced(batch: Any) -> Iterator[dict[str, Any]]:
    for start in range(0, batch.num_rows, _ROWS):
        yield from batch.slice(start, _ROWS).to_pylist()
