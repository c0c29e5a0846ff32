"""The tables that `meshnode run` and `runs export` write."""

import json

import pytest

from meshnode.cli.common import table_output
from meshnode.errors import ConfigError
from tests.support.table_files import write


def test_no_column_overwrites_another(tmp_path):
    path = write(tmp_path / "out.jsonl", [({"answer": "a", "score": 5}, {"answer": "b"})], scored=True)
    assert json.loads(path.read_text()) == {"answer": "a", "score": 5, "prediction.answer": "b", "run.score": 1.0}


def test_csv_escapes_formulas_and_includes_late_columns(tmp_path):
    pairs = [({"text": "- fine"}, {"label": "=1+1"}), ({"text": "a,b"}, {"label": "-5", "late": [0]})]
    assert write(tmp_path / "out.csv", pairs).read_text() == "text,label,late\n'- fine,'=1+1,\n\"a,b\",-5,[0]\n"


def test_parquet_types_cover_all_batches(tmp_path, monkeypatch):
    from pyarrow import parquet

    monkeypatch.setattr(table_output, "BATCH_ROWS", 1)
    first = {"number": 1, "mixed": 1, "list": [], "huge": 2**60 + 1, "empty": {}, "nested": {"a": 1}}
    second = {"number": 0.5, "mixed": "x", "list": ["y"], "huge": 0.5, "nested": {"b": 2}}
    assert parquet.read_table(write(tmp_path / "out.parquet", [({}, first), ({}, second)])).to_pydict() == {
        "number": [1.0, 0.5],
        "mixed": ["1", "x"],
        "list": [[], ["y"]],
        "huge": [str(2**60 + 1), "0.5"],
        "empty": ["{}", None],
        "nested": [{"a": 1, "b": None}, {"a": None, "b": 2}],
    }


def test_unknown_format_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"\.csv, \.jsonl or \.parquet"):
        write(tmp_path / "out.xlsx", [])
