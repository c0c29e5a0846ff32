"""Excel workbooks, and the rows of a table that are not examples."""

import datetime
import gzip
import warnings

import pytest

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import DataWarning, read_examples
from tests.meshnode.evaluation.datasets.workbooks import workbook


def test_cells_stay_as_typed(tmp_path):
    cells = {
        "007": "007",
        "None": "None",
        "N/A": "N/A",
        " two\r\nlines ": " two\r\nlines ",
        42: "42",
        0.1 + 0.2: "0.3",
        (7, "000"): "007",
        (1.1, "0.00"): "1.10",
        (1.125, "0.00"): "1.125",
        (0.07, "0%"): "7%",
        (datetime.date(2026, 3, 1), "d mmm"): "2026-03-01",
        True: "TRUE",
        ("", "@"): "",
    }
    rows = [["Evaluation set"], [], ["question", "answer"], *(["q", cell] for cell in cells)]
    path = workbook(tmp_path / "data.xlsx", [], rows)
    expected = [{"question": "q", "answer": text} for text in cells.values()]
    assert list(read_examples(path)) == expected
    (tmp_path / "packed").write_bytes(gzip.compress(path.read_bytes()))
    assert list(read_examples(tmp_path / "packed")) == expected


def test_other_sheets_are_named(tmp_path):
    path = workbook(tmp_path / "data.xlsx", [["question"], ["why"]], [["notes"]])
    with pytest.warns(DataWarning, match="reading the sheet 'Sheet1', not 'Sheet2'"):
        assert list(read_examples(path)) == [{"question": "why"}]


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        ([["a", "a"], [1, 2]], "two columns are called 'a'"),
        ([["a", "b"], [1, 2, 3]], "row 2 has a cell beyond the columns a, b"),
        ([["a", "b"]], "contains no examples"),
        ([["a", "b"], [1, 2], [1, "=A2+1"]], "the formula in B3 has no stored result"),
    ],
)
def test_unusable_sheets_are_rejected(tmp_path, rows, problem):
    import openpyxl

    excel_file = openpyxl.Workbook()  # it stores formulas without computing them
    for row in rows:
        excel_file.active.append(row)
    excel_file.save(tmp_path / "data.xlsx")
    with pytest.raises(InvalidInput, match=problem):
        list(read_examples(tmp_path / "data.xlsx"))


def test_a_truncated_workbook_is_rejected(tmp_path):
    path = workbook(tmp_path / "data.xlsx", [["question"], ["why"]])
    path.write_bytes(path.read_bytes()[:-200])
    with pytest.raises(InvalidInput, match="damaged Excel workbook"):
        list(read_examples(path))


@pytest.mark.parametrize("suffix", ["csv", "xlsx"])
@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("item,mass|tea,1|rice,2|Total,3", "last row looks like totals"),
        ("item,mass|tea,1|rice,2|salt,4|,7", "last row looks like totals"),
        ("item,mass|,kg|tea,1|rice,2", "first row looks like units"),
        ("item,mass|(name),(in pounds)|tea,1|rice,2", "first row looks like units"),
        ("item,mass|,-|tea,1|rice,2", "first row looks like units"),
        ("item,mass|,furlongs|tea,1|rice,2", "first row looks like units"),
        ("question,answer|one,1|two,2|What is the total?,3", None),
        ("question,answer|Unit of mass?,kg|1+1?,2|2+2?,4", None),
        ("question,answer|Pick one,(A)|Pick another,(B)|And one more,(C)", None),
        ("operation,answer|sum,1|mean,2|sum,4", None),
    ],
)
def test_rows_of_totals_and_units_are_kept_with_a_warning(tmp_path, suffix, text, warning):
    path, lines = tmp_path / f"data.{suffix}", text.split("|")
    if suffix == "csv":
        path.write_text("\n".join(lines))
    else:
        workbook(path, [line.split(",") for line in lines])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DataWarning)
        assert len(list(read_examples(path))) == len(lines) - 1
    assert [warning in str(one.message) for one in caught] == ([True] if warning else [])
