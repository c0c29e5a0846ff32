"""Parquet and Arrow files, and the tables that other libraries hold, as they are."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas
import pyarrow
import pytest
from pyarrow import ipc, parquet

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.datasets.columnar import rows_of

ROWS = [{"question": f"q{n}", "answer": n} for n in range(600)]
TABLE = pyarrow.Table.from_pylist(ROWS)


def write_stream(path: Path) -> None:
    with pyarrow.OSFile(str(path), "wb") as file, ipc.new_stream(file, TABLE.schema) as writer:
        writer.write_table(TABLE)


def write_file(path: Path) -> None:
    with pyarrow.OSFile(str(path), "wb") as file, ipc.new_file(file, TABLE.schema) as writer:
        writer.write_table(TABLE)


@pytest.mark.parametrize(
    "write",
    [lambda path: parquet.write_table(TABLE, path), write_stream, write_file],
    ids=["parquet", "arrow stream", "arrow file"],
)
def test_columnar_files_give_their_rows(tmp_path: Path, write: Callable[[Path], None]) -> None:
    write(tmp_path / "data")
    assert list(read_examples(tmp_path / "data")) == ROWS
    (tmp_path / "cut").write_bytes((tmp_path / "data").read_bytes()[:300])
    with pytest.raises(InvalidInput, match=r"cut: damaged .+ file"):
        list(read_examples(tmp_path / "cut"))


def test_tables_in_memory_give_their_rows() -> None:
    frame = pandas.DataFrame(ROWS)
    assert list(rows_of(frame)) == list(rows_of(TABLE)) == ROWS
    assert type(next(iter(rows_of(frame)))["answer"]) is int
    assert list(rows_of(pandas.DataFrame({"a": [1.5, None], 2: ["x", None]}))) == [
        {"a": 1.5, "2": "x"},
        {"a": None, "2": None},
    ]
    assert rows_of(ROWS) is ROWS


@pytest.mark.slow
def test_a_data_set_of_hugging_face_is_taken_and_a_dict_of_them_refused() -> None:
    from datasets import Dataset, DatasetDict

    data = Dataset.from_list(ROWS[:3])
    assert list(rows_of(data)) == ROWS[:3]
    with pytest.raises(InvalidInput, match="a DatasetDict with 'test' is not a list of examples; give one of them"):
        rows_of(DatasetDict(test=data))


@pytest.mark.parametrize(
    ("table", "told"),
    [
        ({"question": ["a"], "answer": ["b"]}, "a dict with 'question', 'answer' is not a list of examples"),
        (pandas.DataFrame([[1, 2]], columns=["a", "a"]), "two columns with the same name"),
        (pandas.Series([1, 2]), "a Series is one column"),
    ],
)
def test_invalid_tables_are_rejected(table: Any, told: str) -> None:
    with pytest.raises(InvalidInput, match=told):
        list(rows_of(table))
