"""Command output when there is nothing to show yet."""

import io
import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from meshnode.cli.apps.gossip import query
from meshnode.cli.common.output import print_waiting
from meshnode.cli.connection import http_client
from meshnode.cli.runs.commands import list_runs
from meshnode.cli.runs.control import resume
from meshnode.cli.variables.commands import variables
from meshnode.recovery import Reason


def test_empty_results_suggest_the_next_step(monkeypatch):
    monkeypatch.setattr(http_client, "get", lambda *_, **__: [])
    monkeypatch.setattr("meshnode.cli.apps.gossip.post", lambda *_, **__: {"answers": [], "asked": 1})
    assert "meshnode vars register NAME TYPE INITIAL" in CliRunner().invoke(variables, ["list"]).output
    assert CliRunner().invoke(variables, ["list", "--json"]).stdout == "[]\n"
    assert "@app.on_query('free')" in CliRunner().invoke(query, ["free"]).output


@pytest.mark.parametrize(("is_terminal", "told"), [(True, "waiting for changes; press Ctrl-C to stop\n"), (False, "")])
def test_a_command_that_waits_says_so_in_a_terminal(monkeypatch, is_terminal, told):
    out = io.StringIO()
    out.isatty = lambda: is_terminal
    monkeypatch.setattr(sys, "stderr", out)
    print_waiting("changes")
    assert out.getvalue() == told


def test_reading_examples_from_a_terminal_prompts():
    keyboard, terminal = os.openpty()
    os.write(keyboard, b'{"question": "a", "answer": "A"}\n\x04')
    typing = (
        "from meshnode.cli.common.dataset_options import precheck_files\n"
        "print([*precheck_files(['-'], [], 'exact').examples])"
    )
    done = subprocess.run([sys.executable, "-c", typing], stdin=terminal, capture_output=True, text=True, check=True)
    os.close(keyboard)
    os.close(terminal)
    assert done.stdout == "[{'question': 'a', 'answer': 'A'}]\n"
    assert done.stderr == "type the examples, one JSON object per line; finish with Ctrl-D\n"


def test_resuming_without_a_node_names_the_way_to_continue_an_exec(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    error = CliRunner().invoke(resume, ["abc123"], standalone_mode=False).exception
    assert (error.reason, "--reuse abc123" in str(error)) == (Reason.NO_LOCAL_NODE, True)


def test_an_empty_run_list_speaks_only_for_reachable_hosts(monkeypatch) -> None:
    monkeypatch.setattr("meshnode.cli.runs.commands.newest_runs", lambda *_: [])
    monkeypatch.setattr("meshnode.cli.runs.commands.load_saved_mesh", object)
    done = CliRunner().invoke(list_runs)
    assert "no reachable host" in done.output
