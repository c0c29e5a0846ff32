"""Escaping of terminal control characters in user text."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import meshnode.cli
from meshnode.cli.common.output import print_json, print_pairs, print_status, print_table, print_value
from meshnode.core.text.terminal_escaping import visible, visible_json


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain, 日本語 é 👩‍🔬 \\n", "plain, 日本語 é 👩‍🔬 \\n"),
        ("a\nb\r\tc", "a\\nb\\r\\tc"),
        ("\x1b]0;title\x07 \x1b[31m", "\\x1b]0;title\\x07 \\x1b[31m"),
        ("\x9b2J \x7f", "\\u009b2J \\x7f"),
        ("abc\u202ecba\u2028", "abc\\u202ecba\\u2028"),
        ("\ufeffport\u200b", "\\ufeffport\\u200b"),
        ("half \ud83d", "half \\ud83d"),
        (7, "7"),
    ],
)
def test_control_characters_are_escaped(text: object, shown: str) -> None:
    assert visible(text) == visible(shown) == shown


def test_json_stays_the_same_json() -> None:
    value = {"a\x7f\u202e": ["\x1b", "\n", "\ud83d", "é"]}
    text = visible_json(json.dumps(value, ensure_ascii=False, indent=2))
    assert json.loads(text) == value
    assert text.replace("\n", "").isprintable()


def test_a_value_cannot_hide_later_output(capsys: pytest.CaptureFixture[str]) -> None:
    evil = "x\x1b]0;title\x07\r\x1b[8m\ny"
    print_table(("name", "value"), [("first", evil), ("second", 2)], title=evil)
    print_pairs({"one": evil, "two": 2})
    print_json([evil])
    print_status(evil)
    out, err = capsys.readouterr()
    assert (out + err).replace("\n", "").isprintable()
    assert [line.split() for line in out.splitlines() if line.startswith(("second", "two"))] == [
        ["second", "2"],
        ["two", "2"],
    ]
    print_value("as\tit\nis")
    assert capsys.readouterr().out == "as\tit\nis\n", "a script wants the value itself"


def test_all_commands_write_through_one_file() -> None:
    """The exceptions update a line in place or stream their output."""
    writes = re.compile(r"sys\.std(out|err)(\.buffer)?\.write\(|click\.s?echo\(|(?<![.\w])print\(")
    root = Path(meshnode.cli.__path__[0])
    found = {str(path.relative_to(root)) for path in root.rglob("*.py") if writes.search(path.read_text())}
    assert found - {"common/output.py", "__init__.py"} <= {
        "optimize/selection_report.py",
        "cluster/logs.py",
        "models/ask.py",
    }
