"""Table output with markup, wide characters and narrow terminals."""

from __future__ import annotations

import click
import pytest

from meshnode.cli.common import output
from meshnode.cli.models import commands as models
from meshnode.cli.monitoring import status, top
from meshnode.cli.runs import commands as runs
from meshnode.cli.variables import commands as variables
from meshnode.storage.runs import Run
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


def test_an_empty_column_is_dropped_before_a_spare_one(monkeypatch):
    member = {"name": "vm-595bb268", "address": "127.0.0.1:25000", "state": "alive", "role": "client"}
    monkeypatch.setattr(status, "get", lambda *_: [member | {"tags": {}, "node_id": "5" * 32}])
    shown = in_a_terminal(status.members, monkeypatch)
    assert "client" in shown
    assert "tags" not in shown


def test_long_names_stay_distinct(monkeypatch):
    change = {"version": 1, "what": "set", "value": 0.5, "wall_ms": 1e12, "metadata": {}}
    changes = [change | {"writer": f"alexandras-macbook-pro-at-home-{end}"} for end in ("595b", "9651")]
    monkeypatch.setattr(variables.http_client, "get", lambda *_: changes)
    shown = in_a_terminal(variables.history, monkeypatch, "temperature")
    assert "595b" in shown
    assert "9651" in shown


def test_a_run_fits_on_one_line(monkeypatch):
    row = ["20270101-204805-53f6d8", "selection", "support_triage", "stopped"]
    run = Run(run_id=row[0], kind=row[1], program=row[2], state=row[3], created=0.0, settings={"name": "first"})
    monkeypatch.setattr(runs, "newest_runs", lambda *_: [run])
    assert in_a_terminal(runs.list_runs, monkeypatch).strip().splitlines()[-1].split() == [*row, "first"]


def test_model_and_node_names_stay_whole(monkeypatch):
    node = {"node_id": "5", "name": "vm-595bb268", "node": "vm-595bb268", "state": "suspect"}
    counts = dict.fromkeys(("in_flight", "places", "first_token_ms", "tokens_s", "answered", "failed"), 10)
    model = node | counts | {"model": "gpt-4o-mini"}
    monkeypatch.setattr(models, "get", lambda *_: [model])
    assert {"gpt-4o-mini", "vm-595bb268"} <= set(in_a_terminal(models.models, monkeypatch).split())

    member = node | {"role": "client", "busy": 0, "address": "192.168.1.10:25000", "release": "1", "app": ""}
    view = top.TopView()
    view.update({"hello": {"name": "a"}, "members": [member], "models": [model], "variables": [], "changes": []})
    shown = in_a_terminal(click.Command("top", callback=lambda: output.print_rendered(view.render())), monkeypatch)
    assert shown.count("vm-595bb268") == 2
    assert "gpt-4o-mini" in shown
