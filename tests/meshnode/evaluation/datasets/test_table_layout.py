"""A table loses no row and no column, unless a message says so."""

import csv
import io
import json
import warnings

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import DataWarning, read_examples
from tests.meshnode.evaluation.datasets.workbooks import workbook


def read(path, **options):
    """Return a file's examples, and its warnings as one string."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DataWarning)
        return list(read_examples(path, **options)), "\n".join(str(one.message) for one in caught)


@pytest.fixture(params=["csv", "tsv", "xlsx"])
def write(request, tmp_path):
    """Write a table whose rows are separated by | and whose cells by commas."""

    def write(text):
        path, rows = tmp_path / f"data.{request.param}", [line.split(",") for line in text.split("|")]
        if request.param == "xlsx":
            return workbook(path, rows)
        path.write_text("".join({"csv": ",", "tsv": "\t"}[request.param].join(row) + "\n" for row in rows))
        return path

    return write


@pytest.mark.parametrize(
    ("text", "expected", "warning"),
    [
        ("question,answer,,notes|a,A,,checked|b,B,,", "question,answer,notes|a,A,checked|b,B,", ""),
        ("city,,land|Bern,,CH|Graz,,AT", "city,land|Bern,CH|Graz,AT", ""),
        (",,city,land|,,Bern,CH|,,Graz,AT", "city,land|Bern,CH|Graz,AT", ""),
        (",city,land|0,Bern,CH|1,Graz,AT", "city,land|Bern,CH|Graz,AT", ""),
        (",city|0,Bern|1,Graz", "city|Bern|Graz", ""),
        (",city,land|17,Bern,CH|4,Graz,AT", "column1,city,land|17,Bern,CH|4,Graz,AT", "column 1 has no name"),
        (",city|west,Bern|east,Graz", "column1,city|west,Bern|east,Graz", "column 1 has no name"),
        ("city,,land|Bern,old,CH|Graz,,AT", "city,column2,land|Bern,old,CH|Graz,,AT", "column 2 has no name"),
        ("column2,,b|x,y,z", "column2,column2_,b|x,y,z", "it is read as 'column2_'"),
        ("Owner:,Support team,|,,|id,city,land|1,Bern,CH", "id,city,land|1,Bern,CH", ""),
        ("Owner:,Support team|city,land|Bern,CH", "city,land|Bern,CH", ""),
        ("Question:,Answer:|a,A", "Question:,Answer:|a,A", ""),
        (",Our cities,,|,,,|nr,city,land,size|1,Bern,CH,S", "nr,city,land,size|1,Bern,CH,S", ""),
        ("Test questions,|question,answer|a,A", "question,answer|a,A", ""),
        ("Owner,Support,|,,|town,land,size|Bern,CH,S", "town,land,size|Bern,CH,S", "left out (Owner, Support)"),
        ("Owner,Support,|id,question,answer|1,a,A", "id,question,answer|1,a,A", "left out (Owner, Support)"),
        ("Owner,Support|Version,2|,|question,answer|a,A", "question,answer|a,A", "left out (Owner, Support)"),
        ("Owner,Support|,|city,land|Bern,CH", "Owner,Support|city,land|Bern,CH", "if row 3 is the header"),
        (",Input,,Output|id,question,hint,answer|1,a,h,A", "id,question,hint,answer|1,a,h,A", "left out (Input"),
        ("question,answer|,|a,A|b,B", "question,answer|a,A|b,B", ""),
        ("city,land|Bern,CH|Graz,AT|,|Linz,AT|Genf,CH", "city,land|Bern,CH|Graz,AT|Linz,AT|Genf,CH", ""),
        ("question,answer,notes|a,,|b,,", "question,answer,notes|a,,|b,,", ""),
        ("city,land|Bern,CH|city,land|Graz,AT", "city,land|Bern,CH|city,land|Graz,AT", "row 3 repeats the header"),
    ],
)
def test_the_header_is_found_and_every_column_kept(write, text, expected, warning):
    names, *rows = (line.split(",") for line in expected.split("|"))
    examples, message = read(write(text))
    assert examples == [dict(zip(names, row, strict=True)) for row in rows]
    assert warning in message
    assert bool(message) == bool(warning), message


def test_an_unnamed_column_is_kept_from_its_first_cell_beyond_the_sample(write):
    examples, message = read(write("question,,answer|" + "a,,A|" * 300 + "b,late,B"))
    assert examples[-1] == {"question": "b", "column2": "late", "answer": "B"}
    assert "column 2 has no name" in message


@pytest.mark.parametrize(
    "text",
    [
        "What is 2+2?,4|What is 3+3?,6",
        "1,Bern|2,Graz",
        "great,positive|dull,negative|fine,positive",
        "T-17,Bern|T-4,Graz",
        "2026-01-02,rain|2026-01-03,sun",
        "The parcel came two days late,bad|It all went very well indeed,good",
        "Why is it late?,question|It is late.,complaint|Where is it?,question",
    ],
)
def test_a_table_without_a_header(write, text):
    path = write(text)
    assert "looks like data" in read(path)[1]
    rows = [line.split(",") for line in text.split("|")]
    assert read(path, header=False) == ([{"column1": one, "column2": two} for one, two in rows], "")
    mapped = read(path, header=False, columns="question=1,answer=column2")
    assert mapped == ([{"question": one, "answer": two} for one, two in rows], "")


@pytest.mark.parametrize("text", ["question,answer\n1,a,A\n2,b,B\n", "text\nHello, you\nGood day, all\n"])
def test_a_header_that_is_too_short_is_not_taken_for_a_title(tmp_path, text):
    (tmp_path / "data.csv").write_text(text)
    with pytest.raises(InvalidInput, match=r"line 2: \d cells?, but \d columns?"):
        read(tmp_path / "data.csv")


@pytest.mark.parametrize(("opens", "closes"), [(3, 4), (3, 20), (150, 250), (240, 250)])
@pytest.mark.parametrize("layout", ["{n}\t{text}", "{text}\t{n}", "{n},{text}", "{text};{n}", "{text}"])
def test_stray_quotes_are_reported_and_tab_separated_rows_recovered(tmp_path, layout, opens, closes):
    texts = [f"Sentence {n}." for n in range(300)]
    texts[opens], texts[closes] = '"We left early.', 'Then we came back."'
    lines = [layout.format(n="id", text="text"), *(layout.format(n=n, text=text) for n, text in enumerate(texts))]
    (tmp_path / "data.csv").write_text("\n".join(lines))
    examples, message = read(tmp_path / "data.csv")
    assert f"two quotes enclose lines {opens + 2} to {closes + 2}" in message
    if "\t" in layout:
        assert [example["text"] for example in examples] == texts


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("cell", ["Hello\nThanks, Bob", "def f():\n\treturn 1", "a\n\nb", "one; two\nthree; four"])
def test_cells_of_several_lines_raise_no_warning(tmp_path, delimiter, cell):
    with (tmp_path / "data.csv").open("w", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([("id", "text"), (1, cell), (2, "plain")])
    assert read(tmp_path / "data.csv") == ([{"id": "1", "text": cell}, {"id": "2", "text": "plain"}], "")


@given(st.lists(st.lists(st.sampled_from(["", "", "a", "b", "7", "id", "x y?"]), min_size=3, max_size=3), max_size=6))
def test_rows_of_several_cells_come_out_or_are_mentioned(tmp_path_factory, rows):
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    path = tmp_path_factory.getbasetemp() / "drawn.csv"
    path.write_text(text.getvalue(), newline="")
    try:
        examples, message = read(path)
    except InvalidInput:
        return
    found = [[cell for cell in cells if cell] for cells in (examples[0], *(one.values() for one in examples))]
    written = [filled for row in rows if len(filled := [cell for cell in row if cell]) > 1]
    assert message or [cells for cells in found if len(cells) > 1] == written


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({"a": {"text": "x", "label": 1}, "b": {"text": "y", "label": 0}}, "keyed by name"),
        ({"21645374": {"QUESTION": "x"}, "16418930": {"QUESTION": "y", "YEAR": 2006}}, "keyed by name"),
        ({"question1": {"sentence1": "x"}, "question2": {"sentence1": "y"}}, "keyed by name"),
        ({"q1": {"question": "x"}}, "keyed by name"),
        ({"version": 2, "first": {"text": "x"}, "second": {"text": "y"}}, "keyed by name"),
        ({"version": 2, "data": {"a": {"text": "x"}, "b": {"text": "y"}}}, r"jq -c '\.data\[\]'"),
        ({"17": "x", "42": "y"}, "to_entries"),
        ({f"q{n}": "x" for n in range(30)}, "to_entries"),
        ({"question": {"3": "x", "7": "y"}, "answer": {"3": "X", "7": "Y"}}, "arranged by column"),
        ({"question": {"t-3": "x", "t-7": "y"}, "answer": {"t-3": "X", "t-7": "Y"}}, "arranged by column"),
        ({"inputs": {"text": "x"}, "outputs": {"text": "y"}}, None),
        ({"question": "x", "left": {"title": "a"}, "right": {"title": "b"}, "third": {"title": "c"}}, None),
        ({"user": {"name": "x"}, "order": {"total": 3}}, None),
        ({"sentence1": "x", "sentence2": "y"}, None),
        ({"question": {"en": "x", "de": "y"}, "answer": {"en": "X", "de": "Y"}}, None),
    ],
)
def test_an_object_keyed_by_id_is_not_one_example(tmp_path, value, problem):
    (tmp_path / "data.json").write_text(json.dumps(value))
    if problem is None:
        assert read(tmp_path / "data.json") == ([value], "")
    else:
        with pytest.raises(InvalidInput, match=problem):
            read(tmp_path / "data.json")


@pytest.mark.parametrize("text", ['"Keep in touch" she said', '"Never closed'])
def test_a_late_quote_that_does_not_enclose_its_cell_is_text_in_tsv(tmp_path, text):
    texts = [f"Sentence {n}." for n in range(300)]
    texts[280] = text
    (tmp_path / "data.tsv").write_text("label\ttext\n" + "".join(f"ham\t{one}\n" for one in texts))
    examples, message = read(tmp_path / "data.tsv")
    assert [example["text"] for example in examples] == texts
    assert "line 282: a quote does not enclose its cell" in message
