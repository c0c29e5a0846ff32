"""Table output with markup, wide characters and narrow terminals."""

from __future__ import annotations

import pytest

from meshnode.cli.common import output
from meshnode.cli.monitoring import status
from tests.meshnode.cli.terminal import in_a_terminal

COLUMNS = ("name", "state", "#busy", "tags")
ROWS = [["node-a", "alive", "2/8", "gpu=no"], ["b", "", "-", ""], ["[bold]markup[/bold]", "dead", "12.5 ms", "a, b"]]


def test_cells_are_not_interpreted_as_markup(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_table(COLUMNS, ROWS)
    assert "[bold]markup[/bold]" in capsys.readouterr().out


def test_a_table_with_wide_letters_is_printed_whole(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_table(COLUMNS, [("木", None, 1, "x")])
    assert [line.split() for line in capsys.readouterr().out.splitlines()][2] == ["木", "1", "x"]


def test_an_address_stays_whole_in_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    member = {"address": "192.168.100.101:25000", "state": "alive", "role": "node", "slots": 8, "busy": 1}
    more = {"tags": {"gpu": "yes", "zone": "eu"}, "node_id": "4622c569e0da964268f5680c96098b1d", "round_trip_s": 0.01}
    for name in ("alpha", "a-much-longer-name.of-a-host.example"):
        monkeypatch.setattr(status, "get", lambda _node, _path, name=name: [{"name": name, **member, **more}])
        lines = in_a_terminal(status.members, monkeypatch)
        assert member["address"] in lines
        assert max(map(len, lines.splitlines())) <= 80


def test_a_piped_table_has_one_line_for_each_row_and_no_padding(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_gap()
    output.print_table(COLUMNS, [*ROWS, ["c", "", "", "word " * 400]], title="members")
    output.print_pairs({"empty": ""})
    lines = capsys.readouterr().out.splitlines()
    assert [line[:4] for line in lines] == ["memb", "name", "────", "node", "b   ", "[bol", "c   ", "empt"]
    assert all(line == line.strip() for line in lines)
