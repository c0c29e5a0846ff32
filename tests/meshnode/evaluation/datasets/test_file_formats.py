"""Dataset file formats: each yields the same two examples or a clear error."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES

ROWS = [
    {"question": "Où est né Zola?", "answer": "à Paris; rue Saint-Joseph, 10"},
    {"question": "1, 2 or 3?", "answer": "007"},
]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
OBJECTS = "".join(json.dumps(row, indent=2, ensure_ascii=False) + "\n" for row in ROWS)


def table(delimiter: str = ",", rows: Any = ROWS, **options: Any) -> str:
    written = io.StringIO()
    writer = csv.DictWriter(written, list(rows[0]), delimiter=delimiter, **options)
    writer.writeheader()
    writer.writerows(rows)
    return written.getvalue()


def put(folder: Path, name: str, content: str | bytes, encoding: str = "utf-8") -> Path:
    path = folder / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode(encoding))
    return path


@pytest.mark.parametrize(
    ("name", "content"),
    {
        "lines.jsonl": LINES,
        "mark.jsonl": LINES.encode("utf-8-sig"),
        "notepad.jsonl": LINES.encode("utf-16"),
        "big_endian.jsonl": b"\xfe\xff" + LINES.encode("utf-16-be"),
        "misnamed.csv": LINES,
        "misnamed_commas.csv": LINES.replace("}\n", "},\n"),
        "misnamed_array.tsv": json.dumps(ROWS, indent="\t"),
        "windows.jsonl": LINES.replace("\n", "\r\n"),
        "old_mac.jsonl": LINES.replace("\n", "\r"),
        "blank_lines.jsonl": "\n\n" + LINES.replace("\n", "\n  \n"),
        "no_end.jsonl": LINES.rstrip(),
        "commas.jsonl": LINES.replace("}\n", "},\n"),
        "sequence.json-seq": "".join(f"\x1e{line}\n" for line in LINES.splitlines()),
        "no_suffix": LINES,
        "over_lines.json": OBJECTS,
        "array.json": json.dumps(ROWS),
        "pretty.json": json.dumps(ROWS, indent=4) + "\n",
        "comma_at_the_end.json": json.dumps(ROWS)[:-1] + ",\n]",
        "in_an_object.json": json.dumps({"version": "1.0", "data": ROWS}),
        "in_a_pretty_object.json": json.dumps({"version": "1.0", "data": ROWS}, indent=2),
        "only_list.json": json.dumps({"my questions": ROWS}),
        "labeled_list.json": json.dumps({"about": "x", "my questions": ROWS}),
        "packed.jsonl.gz": gzip.compress(LINES.encode()),
        "packed.csv.bz2": bz2.compress(table().encode()),
        "packed.jsonl.xz": lzma.compress(LINES.encode()),
        "comma.csv": table(),
        "CAPITALS.CSV": table(),
        "excel_usa.csv": table().encode("utf-8-sig"),
        "excel_germany.csv": table(";"),
        "excel_france.csv": table(";").encode("utf-8-sig"),
        "excel_unicode_text.txt": table("\t").encode("utf-16"),
        "tabs.tsv": table("\t"),
        "all_quoted.csv": table(quoting=csv.QUOTE_ALL),
        "spaced.csv": "question, answer\n" + "".join(f'"{r["question"]}", "{r["answer"]}"\n' for r in ROWS),
        "hint.csv": "sep=;\r\n" + table(";"),
        "odd_hint.csv": "sep=|\r\n" + table("|"),
        "title.csv": "Fragen, Stand Mai\r\n\r\n" + table(";"),
        "padded_title.csv": "Questions,\r\n,\r\n" + table() + ",\r\n,\r\n",
        "notes_above.csv": "# Exported: 2026-01-02\n# Source: us\n" + table(),
        "empty_column.csv": table().replace("\r\n", ",\r\n"),
        "spaces_in_header.csv": table().replace("question,answer", "question , answer "),
        "old_mac.csv": table().replace("\r\n", "\r"),
        "pandas_index.csv": ",question,answer\n"
        + "".join(f'{n},"{r["question"]}","{r["answer"]}"\n' for n, r in enumerate(ROWS)),
    }.items(),
    ids=lambda value: value if isinstance(value, str) and len(value) < 40 else "",
)
def test_the_same_examples_in_every_form(tmp_path: Path, name: str, content: str | bytes) -> None:
    assert list(read_examples(put(tmp_path, name, content))) == ROWS


@pytest.mark.parametrize(
    "first",
    [
        *("ORCID", "ORC", "PAR1", "ARROW1", "FEA1", "BZh", "BZh9 unit", "SQLite format 3"),
        *("[urgent] the printer is down", "[1] a source", "[ ] to do", "[[Paris]]", "{name} is late", "{{name}}"),
        "```x``` fails",
    ],
)
@pytest.mark.parametrize(("name", "delimiter"), [("a.csv", ","), ("a.tsv", "\t"), ("a.csv.gz", ";"), ("a.txt", ",")])
def test_a_table_may_begin_like_another_format(tmp_path: Path, name: str, delimiter: str, first: str) -> None:
    content = f"{first}{delimiter}a\nsecond{delimiter}b\n".encode()
    file = put(tmp_path, name, gzip.compress(content) if name.endswith(".gz") else content)
    rows = [list(row.values()) for row in read_examples(file, header=False)]
    assert rows == [[first, "a"], ["second", "b"]]


@pytest.mark.parametrize("first", ['{"a": 1}', '[{"role": "user"}]', "[]", "{}", "['a']", "{'a': 1}", "[", "{ open"])
def test_the_first_cell_of_a_table_may_be_json_or_resemble_it(tmp_path: Path, first: str) -> None:
    file = put(tmp_path, "a.tsv", f"{first}\ta\nsecond\tb\n")
    assert [row["column1"] for row in read_examples(file, header=False)] == [first, "second"]


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("nan.jsonl", '{"answer": "A", "weight": NaN}', "NaN is not valid JSON; write null"),
        ("twice.jsonl", '{"question": "a", "question": "b"}', "'question' appears twice in one object"),
        ("twice.csv", "question,question\na,b\n", "two columns are called 'question'"),
        ("comment.jsonl", '// all questions\n{"question": "a"}', "a comment, which JSON does not allow"),
        ("fence.jsonl", '```json\n{"question": "a"}\n```', "a code fence"),
        ("fence.csv", "```csv\nquestion,answer\na,b\n```", "a code fence"),
        ("comma.jsonl", '{"question": "a"}\n{"question": "b",}\n', "line 2: JSON is malformed: (expecting|illegal)"),
        ("python.jsonl", "{'question': 'a'}", "Python-style quotes; write it with json.dumps"),
        ("python.txt", "{'question': 'a', 'answer': 'b'}\n" * 2, "Python-style quotes"),
        ("rows.txt", '[["question", "answer"],\n["a", "b"]]', "a list; each item of the array must be an object"),
        ("data.orc", b"ORC" + bytes(99), "an ORC file; convert it"),
        ("data.db", b"SQLite format 3" + bytes(99), "an SQLite database; convert it"),
        ("word.jsonl", "{“question”: “a”}", "typographic quotes"),
        ("cut.json", json.dumps(ROWS, indent=1)[:-9], "line 6: JSON is malformed: the value that starts here is"),
        ("cut.json", json.dumps(ROWS, indent=1)[:-2], "the file ends inside the array"),
        ("later.json", "[\n{},\n{},\n{,}]", "line 4: JSON is malformed"),
        ("two.json", '[{"a": 1}]\n[{"a": 1}]', "line 2: unexpected data after the array"),
        ("numbers.json", "[1, 2]", "line 1: a number; each item of the array must be an object"),
        ("columns.json", '{"question": {"0": "a", "1": "b"}, "answer": {"0": "A", "1": "B"}}', 'orient="records"'),
        ("split.json", '{"columns": ["a"], "index": [0], "data": [["x"]]}', 'orient="records", lines=True'),
        ("lists.json", '{"question": ["a", "b"], "answer": ["A", "B"]}', "arranged by column"),
        ("splits.json", json.dumps({"train": ROWS, "test": ROWS}), "under 'train' and 'test'; take one list: jq"),
        ("names.json", json.dumps({"q1": ROWS[0], "q2": ROWS[1]}), r"keyed by name; .*jq -c '\.\[\]'"),
        ("both.csv", "a,b;c\nd,e;f\n", "commas and semicolons split its rows equally well; add a first line .* sep=;"),
        ("quotes.csv", 'question,answer\n"Go", he said,x\n', "line 2: 3 cells, but 2 columns: question, answer"),
        ("open.csv", 'question,answer\n"Go,x\nb,c\n', "escape a quote inside a cell by doubling it"),
        ("break.csv", "question,answer\na,b\nc\nd,e\nf,g\n", "line 3: 1 cell, but 2 columns"),
        ("prose.txt", "What is this?\nA text.\n", "neither JSON nor a table"),
        ("list.yaml", "- question: a\n  answer: b\n", "YAML; convert it: python -c .* > list.json"),
        ("book.xls", b"\xd0\xcf\x11\xe0" + bytes(99), "old Excel workbook.* save it as book.xlsx"),
        ("data.zst", b"(\xb5/\xfd" + bytes(99), "compressed with zstd; convert it: zstd -d"),
        ("cut.jsonl.gz", gzip.compress(LINES.encode())[:-12], ": damaged or truncated"),
        ("header.csv", "question,answer\n", "the file contains no examples"),
        ("empty.csv", "", "the file contains no examples"),
    ],
)  # fmt: skip
def test_unreadable_files_are_rejected_with_the_cause(
    tmp_path: Path, name: str, content: str | bytes, told: str
) -> None:
    with pytest.raises(InvalidInput, match=f"(?s){name}.*{told}") as raised:
        list(read_examples(put(tmp_path, name, content)))
    assert "\n" not in str(raised.value)


def test_archives_are_identified_by_content(tmp_path: Path) -> None:
    for inside, message in (
        ("xl/workbook.xml", "damaged Excel workbook"),
        ("data.jsonl", "a zip archive; .* unzip -p"),
    ):
        with zipfile.ZipFile(tmp_path / "packed", "w") as archive:
            archive.writestr(inside, LINES)
        with pytest.raises(InvalidInput, match=message):
            list(read_examples(tmp_path / "packed"))


@pytest.mark.parametrize(
    "example",
    [
        {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]},
        {"question": "a", "contexts": [{"text": "b"}], "answer": "c"},
        {"question": "a", "examples": [{"question": "b", "answer": "c"}], "answer": "d"},
        {"tokens": ["a", "b"], "count": 2},
        {"id": 123456789012345678901234567890, "x": 0.5},
        {"question": "half an emoji: \ud83d"},
    ],
)
def test_a_file_of_one_example_is_one_example(tmp_path: Path, example: dict[str, Any]) -> None:
    assert list(read_examples(put(tmp_path, "one.jsonl", json.dumps(example)))) == [example]


def test_cells_stay_text_with_their_line_ends_and_spaces(tmp_path: Path) -> None:
    rows = [{"code": "    return 1\n", "n": "1.10"}, {"code": 'say "x"\r\n', "n": " 5"}, {"code": "", "n": "0"}]
    assert list(read_examples(put(tmp_path, "code.csv", table(rows=rows)))) == rows
    tabs = 'code\tn\n"Hello," he said\t1\n5" pipe\t2\n'
    assert [row["code"] for row in read_examples(put(tmp_path, "glue.tsv", tabs))] == ['"Hello," he said', '5" pipe']


@pytest.mark.parametrize(
    "form", [lambda rows: json.dumps(rows), lambda rows: json.dumps({"v": 1, "data": rows}, indent=1)]
)
def test_an_array_longer_than_any_line_may_be_is_read_piece_by_piece(
    tmp_path: Path, form: Callable[[Any], str]
) -> None:
    rows = [{"n": n, "text": "x" * 100_000} for n in range(200)]
    file = put(tmp_path, "long.json", form(rows))
    assert file.stat().st_size > MAX_LINE_BYTES
    assert [example["n"] for example in read_examples(file)] == list(range(200))


def test_standard_input_and_pipes_are_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.write(writing, gzip.compress(LINES.encode()))
    os.close(writing)
    monkeypatch.setattr(os, "dup", lambda _: reading)
    examples = read_examples("-")
    assert not examples.can_be_read_again
    assert list(examples) == ROWS


def test_files_and_patterns_are_read_in_order_under_one_mapping(tmp_path: Path) -> None:
    put(tmp_path, "b.csv", "prompt,gold,id\nx,1,7\n")
    put(tmp_path, "a.jsonl", '{"prompt": "y", "gold": 2, "id": 8}')
    put(tmp_path, "[odd].jsonl", '{"prompt": "z", "gold": 3}')
    examples = read_examples(tmp_path / "?.*", tmp_path / "[odd].jsonl", columns="question=prompt, answer=gold")
    wanted = [{"id": 8, "question": "y", "answer": 2}, {"id": "7", "question": "x", "answer": "1"}]
    assert list(examples) == list(examples) == [*wanted, {"question": "z", "answer": 3}]
    assert examples.can_be_read_again
    with pytest.raises(InvalidInput, match="no file matches this pattern"):
        read_examples(tmp_path / "*.parquet")
