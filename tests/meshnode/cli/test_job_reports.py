"""The last line that `exec` and `submit` print."""

from types import SimpleNamespace

import click
import msgspec
import pytest

from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.jobs import output
from meshnode.cli.jobs.exec import _report
from meshnode.jobs.attempt import JobTotals, ReplayReport


@pytest.mark.parametrize(
    ("counts", "exit_code", "expected"),
    [
        ({}, 0, "own cache"),
        ({}, 1, "0 of 3 replayed"),
        ({"failed": 1}, 0, "0 of 3 replayed"),
        ({"requested": 1}, 0, "0 of 3 replayed"),
        ({"replayed": 3}, 0, "3 of 3 replayed"),
    ],
)
def test_a_reuse_without_requests_is_explained(capsys, counts, exit_code, expected):
    result = SimpleNamespace(run="r1", warnings=[], exit_code=exit_code, replay=ReplayReport(recorded=3, **counts))
    _report(result, None, None, has_bypassed_gateway=False)
    assert expected in capsys.readouterr().err


@pytest.mark.parametrize("counts", [{}, {"requested": 1}, {"recorded": 1}])
def test_reuse_is_advised_only_for_a_job_with_responses(monkeypatch, capsys, counts):
    status = {"run": "r1", "status": "failed", "is_stopping": False}
    result = {"exit_code": 1, "files": [], "replay": msgspec.to_builtins(ReplayReport(**counts))}
    monkeypatch.setattr(output, "get", lambda *_: status | result)
    with pytest.raises(click.exceptions.Exit), click.Context(click.Command("wait")):
        output.wait_for_job(status, MeshConnection(), None, as_json=True)
    assert ("--reuse r1" in capsys.readouterr().err) == bool(counts)


@pytest.mark.parametrize("saved", [None, {}])
def test_out_reports_that_there_is_nothing_to_save(capsys, saved):
    result = {"run": "r1", "status": "done", "exit_code": 0, "host": "a", "seconds": 1, "attempts": 1, "spent_usd": 0}
    result |= msgspec.to_builtins({"files": [], "replay": ReplayReport(), "totals": JobTotals()})
    output.finish_job(result, saved, "", as_json=False)
    assert ("`meshnode logs r1`" in capsys.readouterr().err) == (saved is not None)
