"""Every CSV that meshnode writes keeps text as text, and reads back unchanged."""

import csv
import io

import pytest

from meshnode.evaluation.dataset import read_all
from meshnode.evaluation.datasets.code_pages import DataWarning
from meshnode.evaluation.stored_row import StoredRow
from meshnode.evaluation.table_export import CsvLines
from meshnode.jobs.sweeps.table import SweepMember, SweepStatus
from tests.meshnode.cli.test_table_output import write

MARKED = [
    "=1+1",
    "+49 30 1234, call",
    "+4930123456",
    "- it's 'so'",
    "@anna",
    "\t=1",
    "\r=1",
    "-inf",
    "-1_0",
    "-1+1",
    "'=1",
]
UNCHANGED = ["-5", "+1.5", "-.5", "-1e-05", "-1,234.50", "-0,5", "-5%", "a=b", "'tis", "'-5"]


def cells(text):
    return list(csv.reader(io.StringIO(text, newline="")))


@pytest.mark.parametrize("value", [*MARKED, *UNCHANGED, -5, -0.5])
def test_each_writer_marks_formulas_in_headers_inputs_and_outputs(tmp_path, value):
    expected = f"'{value}" if value in MARKED else str(value)
    path = write(tmp_path / "out.csv", [({"=in": value}, {"@out": value})])
    assert cells(path.read_bytes().decode()) == [["'=in", "'@out"], [expected, expected]]

    row = StoredRow(index=0, score=1.0, example={"in": value}, prediction={"out": value})
    assert cells(CsvLines().line(row))[1][-3:] == [expected, expected, ""]

    member = SweepMember(run="r", status="done", reason="", cost_usd=None, values={"-x": str(value)})
    sweep = SweepStatus(run="s", name="", status="done", budget=None, spent_usd=0, names=["-x"], members=[member])
    assert [line[0] for line in cells(sweep.to_csv())] == ["'-x", expected]


async def test_an_exported_table_reads_back_as_the_same_examples(tmp_path):
    examples = [{"question": "why", "@text": text} for text in (*MARKED, *UNCHANGED)]
    assert await read_all(write(tmp_path / "out.csv", [(one, None) for one in examples])) == examples


async def test_a_quotation_keeps_its_apostrophe_with_a_warning(tmp_path):
    (path := tmp_path / "data.csv").write_text("question,answer\n'@' is called what?,at\n'-' too?,no\n")
    with pytest.warns(DataWarning, match="line 2") as shown:
        assert [one["question"] for one in await read_all(path)] == ["'@' is called what?", "'-' too?"]
    assert len(shown) == 1
