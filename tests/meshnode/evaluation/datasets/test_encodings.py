"""A data file is UTF-8, has a byte order mark, or is given its encoding. Anything else is rejected."""

import gzip
import json

import pytest

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.datasets.file_source import HEAD_BYTES

LABELS = {
    "cp1252": "sí",
    "cp1250": "może",
    "cp1251": "да",
    "cp932": "はい",
    "gbk": "是",
    "cp950": "是",
    "cp949": "예",
    "mac-roman": "sí",
    "utf-16-le": "да",
    "utf-16-be": "はい",
    "utf-32-le": "yes",
}
REMEDIES = r'save it as UTF-8 \(in Excel, "CSV UTF-8"\), or, if all data files .* with --encoding or encoding=$'
FORMS = ["a.csv", "a.csv.gz", "a.jsonl", "a.json", "no_suffix"]


def rows_with(label):
    return [{"question": "Is it paid?", "answer": "no"}, {"question": "Is it late?", "answer": label}]


def save(file, rows, encoding, mark=""):
    """Write the rows in the form that the name says. The second one is on line 3."""
    lines = [json.dumps(row, ensure_ascii=False) for row in rows]
    if ".csv" in file.name:
        text = "question,answer\r\n" + "".join(f"{row['question']},{row['answer']}\r\n" for row in rows)
    elif file.suffix == ".json":
        text = "[\n" + ",\n".join(lines) + "]"
    else:
        text = "\n" + "\n".join(lines)
    data = (mark + text).encode(encoding)
    file.write_bytes(gzip.compress(data) if file.suffix == ".gz" else data)
    return file


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize("encoding", LABELS)
def test_another_encoding_is_read_only_if_it_is_given(tmp_path, name, encoding):
    rows = rows_with(LABELS[encoding])
    file = save(tmp_path / name, rows, encoding)
    line = "[12]" if encoding.startswith("utf") else "3"  # the first NUL may follow the first line feed
    with pytest.raises(InvalidInput, match=rf"{name}, line {line}: .* UTF-8 text; {REMEDIES}"):
        list(read_examples(file))
    assert list(read_examples(file, encoding=encoding)) == rows


@pytest.mark.parametrize(
    ("data", "given", "remedy"),
    [
        (b"\xef\xbb\xbfq,a\n\xe9,y\n", None, r'"CSV UTF-8"\)$'),  # the option cannot override a mark
        (b"q,a\nx\0,y\n", None, "utf-8 to keep NUL"),
        (b"q,a\nx,y\n", "utf-16-le", "check that its encoding is utf-16-le"),
    ],
)
def test_an_error_names_a_remedy_that_works(tmp_path, data, given, remedy):
    (tmp_path / "a.csv").write_bytes(data)
    with pytest.raises(InvalidInput, match=remedy):
        list(read_examples(tmp_path / "a.csv", encoding=given))


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("given", [None, "cp1252", "utf-16"])
def test_a_byte_order_mark_decides(tmp_path, name, encoding, given):
    rows = rows_with("はい \ufffd 🙂")
    file = save(tmp_path / name, rows, encoding, mark="\ufeff")
    assert list(read_examples(file, encoding=given)) == rows


@pytest.mark.parametrize(
    ("data", "given", "problem"),
    [
        (b"q,a\n" + b"x,y\n" * HEAD_BYTES + b"\xe9,y\n", None, f"line {HEAD_BYTES + 2}: it is not UTF-8 text"),
        (b"q,a\rx,y\r\x8e,y\r", None, "line 3: it is not UTF-8 text"),
        (b'q,a\n"x\ny",z\n\xe9,y\n', None, "line 4: it is not UTF-8 text"),
        (b"q,a\nx,\xc3", None, "line 2: it is not UTF-8 text"),
        (b"\xef\xbb\xbfq,a\n\xe9,y\n", "cp1252", "line 2: it is not UTF-8 text"),
        (b"q,a\nx,y\n" + "z,y\n".encode("utf-16-le"), None, "line 3: it has a NUL character"),
        ("q,a\nx,y\n".encode("utf-16") + b"cc,dd\r\n", None, "line 3: it is not UTF-16 text"),
        ("質問\t回答\n荷物\t配送\n".encode("utf-16-le"), None, "line 1: it is not UTF-8 text"),
        ("q,a\nx,y\n".encode("utf-16-le"), "cp1252", "line 1: it has a NUL character, so it may not be CP1252 text"),
        (b"q,a\nx,\x81\n", "cp1252", "line 2: it is not CP1252 text"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_error_names_the_first_invalid_line(tmp_path, data, given, problem):
    (tmp_path / "a.csv").write_bytes(data)
    with pytest.raises(InvalidInput, match=rf"a\.csv, {problem}.*; save it as UTF-8"):
        list(read_examples(tmp_path / "a.csv", encoding=given))


def test_a_nul_is_kept_only_if_the_file_is_declared_to_be_utf8(tmp_path):
    rows = rows_with("yes\0\0")
    file = save(tmp_path / "a.csv", rows, "utf-8")
    with pytest.raises(InvalidInput, match="line 3: it has a NUL character"):
        list(read_examples(file))
    assert list(read_examples(file, encoding="UTF8")) == rows
    file.write_bytes(b"q,a\nx,\0\n\xe9,y\n")
    with pytest.raises(InvalidInput, match="line 3: it is not UTF-8 text"):
        list(read_examples(file, encoding="utf-8"))


@pytest.mark.parametrize("given", ["utf-16", "UTF32"])
def test_a_file_without_a_mark_needs_its_byte_order(tmp_path, given):
    file = save(tmp_path / "a.csv", rows_with("yes"), "utf-16-le")
    with pytest.raises(InvalidInput, match=r"a\.csv: it has no byte order mark; give the encoding utf-\d\d-le or"):
        list(read_examples(file, encoding=given))


@pytest.mark.parametrize("given", ["klingon", "", "base64", "rot13", "idna", "undefined", "a\0b", "a\nb", 1252])
def test_an_unknown_encoding_is_rejected_before_reading(given):
    with pytest.raises(InvalidInput, match=r"^there is no text encoding .*; give one of Python's, such as cp1252"):
        read_examples("missing.csv", encoding=given)
