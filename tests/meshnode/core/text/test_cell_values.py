"""Cells that hold lists and dicts."""

import contextlib
import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.core.text.cell_values import MAX_LITERAL_CHARS, parse_cell

TEXTS = st.text("a 1,:[]'\"\\\n\0é😀")
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXTS
VALUES = st.recursive(
    SCALARS, lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(TEXTS, inner), max_leaves=5
)
PIECES = [*"[](){},:'\"\\ \n-.1e\0", "'a'", "set()", "np.str_", "array", ", dtype=object", "None", "\ud800"]


def test_the_cells_that_pandas_writes():
    import numpy as np
    import pandas as pd

    words = ["it's", 'a "b"', "c, d"] * 20
    cases = [
        (words, words),
        (np.array(words, dtype=object), words),
        (list(np.array(words)), words),
        (np.array([[1, -2], [30, 4]]), [[1, -2], [30, 4]]),
        (np.array([1.0, 1e-9]), [1.0, 1e-9]),
        ({"text": np.array(["a"]), "at": np.array([3], dtype="int32")}, {"text": ["a"], "at": [3]}),
        ({"a", "b"}, {"a", "b"}),
    ]
    table = pd.DataFrame({"cell": [value for value, _ in cases]}).to_csv()
    assert [parse_cell(row["cell"]) for row in csv.DictReader(io.StringIO(table))] == [value for _, value in cases]


@pytest.mark.parametrize(
    "text",
    ["[a, b]", "['it''s']", "[1 2 ... 9]", "[nan]", "[exit()]", "[1-2]", "['a'] ['b']", "(1), (2)", "'a'", "{[]}"],
)
def test_anything_else_is_refused(text):
    with pytest.raises(ValueError, match=r"neither JSON|Expecting"):
        parse_cell(text)


@pytest.mark.parametrize("piece", ["[", "(", "'", " ", "'a', "])
def test_a_huge_cell_is_refused(piece):
    with pytest.raises(ValueError, match=r"neither JSON|Expecting|too deeply"):
        parse_cell("[" + piece * (MAX_LITERAL_CHARS // 2) + "x]")


@given(st.lists(VALUES, max_size=4))
def test_a_printed_list_is_read_back(value):
    assert parse_cell(str(value)) == value


@given(st.lists(st.sampled_from(PIECES), max_size=30))
def test_any_text_gives_a_list_or_a_value_error(pieces):
    with contextlib.suppress(ValueError):
        assert isinstance(parse_cell(f"[{''.join(pieces)}]"), list)
