"""Tables that are drawn without rich look as rich would have them."""

from __future__ import annotations

import io
import re

import pytest

from meshnode.cli import output, status
from meshnode.cli.tables import draw
from tests.meshnode.cli.terminal import in_a_terminal

COLUMNS = ("name", "state", "#busy", "tags")
ROWS = [["node-a", "alive", "2/8", "gpu=no"], ["b", "", "-", ""], ["[bold]markup[/bold]", "dead", "12.5 ms", "a, b"]]


def by_rich(columns: tuple[str, ...], rows: list[list[str]], monkeypatch: pytest.MonkeyPatch) -> str:
    out = io.StringIO()
    with monkeypatch.context() as patched:
        patched.setattr("sys.stdout", out)
        output._print_rich_table(columns, rows, None, width=200)
    return out.getvalue()


@pytest.mark.parametrize("rows", [ROWS, ROWS[:1], []])
def test_a_table_is_the_same_with_and_without_rich(rows: list[list[str]], monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = draw(COLUMNS, rows, 200)
    assert drawn == by_rich(COLUMNS, rows, monkeypatch)
    bold = draw(COLUMNS, rows, 200, bold=True)
    assert bold is not None
    assert re.sub(r"\x1b\[\d+m", "", bold) == drawn != bold


def test_what_is_too_wide_or_has_wide_letters_is_left_to_rich() -> None:
    drawn = draw(COLUMNS, ROWS, 200)
    assert drawn is not None
    width = len(drawn.splitlines()[0])
    assert draw(COLUMNS, ROWS, width) == drawn
    assert draw(COLUMNS, ROWS, width - 1) is None
    assert draw(COLUMNS, [["木", "", "", ""]], 200) is None
    assert draw(COLUMNS, [["two\nlines", "", "", ""]], 200) is None


def test_a_table_with_wide_letters_is_printed_whole(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_table(COLUMNS, [("木", None, 1, "x")])
    assert [line.split() for line in capsys.readouterr().out.splitlines()][3] == ["木", "1", "x"]


def test_an_address_stays_whole_in_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    member = {"address": "192.168.100.101:25000", "state": "alive", "role": "node", "slots": 8, "busy": 1}
    more = {"tags": {"gpu": "yes", "zone": "eu"}, "node_id": "4622c569e0da964268f5680c96098b1d", "round_trip_s": 0.01}
    for name in ("alpha", "a-much-longer-name.of-a-host.example"):
        monkeypatch.setattr(status, "_get", lambda _node, _path, name=name: [{"name": name, **member, **more}])
        told = in_a_terminal(status.members, monkeypatch)
        assert member["address"] in told
        assert max(map(len, told.splitlines())) <= 80
