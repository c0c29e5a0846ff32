"""The output of `meshnode runs show`."""

import click
import pytest
from msgspec.structs import replace

from meshnode.cli.common.warning_output import print_warnings
from meshnode.cli.evaluate.progress import progress_bar
from meshnode.cli.runs.commands import _print
from meshnode.cli.runs.resume_hint import print_continuation
from meshnode.storage.run_liveness import MESH_STATUS
from meshnode.storage.runs import Run

RUN = Run(
    run_id="r1",
    kind="evaluation",
    program="qa",
    created=0.0,
    state="done",
    settings={"state": "4f45", "metric": "exact"},
)


def test_run_status_and_program_state_have_separate_labels(capsys):
    _print(RUN, [], [], [], "")
    fields = dict(
        line.split(maxsplit=1) for line in capsys.readouterr().out.replace("state given", "given").splitlines()
    )
    assert (fields["state"], fields["given"]) == ("done", "4f45")


def test_a_curve_is_drawn_for_a_score_that_changed(capsys):
    _print(RUN, [], [], [(1, 50.0), (2, 50.0)], "")
    assert "score so far" not in capsys.readouterr().out
    _print(RUN, [], [], [(1, 50.0), (2, 75.0)], "")
    assert "score so far" in capsys.readouterr().out


@pytest.mark.parametrize("status", ["done", "paused"])
def test_a_finished_run_does_not_repeat_its_warnings_as_a_reason(capsys, status):
    summary = {MESH_STATUS: status, "reason": "one; two", "warnings": ["one", "two"]}
    _print(replace(RUN, summary=summary), [], [], [], "")
    assert ("one; two" in capsys.readouterr().out) == (status != "done")


@pytest.mark.parametrize("calls", [60, 80])
def test_a_table_that_omits_calls_says_so(capsys, calls):
    tokens = {"prompt_tokens": 9, "completion_tokens": 9}
    run = replace(RUN, summary={"spent": {"usd": 0.5, "calls": calls, **tokens}})
    _print(run, [], [{"model": "big", "usd": 0.25, "calls": 60, "failed": 0, **tokens}], [], "")
    assert ("stored rows only" in capsys.readouterr().err) == (calls > 60)


def test_settings_have_readable_labels_and_internals_are_omitted(capsys):
    internals = {"code": {"deployed": ["own"]}, "search_version": 6}
    settings = {"budget": 3, "examples": "1 (68ed456ba1467fbf) v6 with kinds", "variables": {"k": [1, 2]}, **internals}
    _print(replace(RUN, settings=settings, summary={"base_score": 50.0, "best": 2}), [], [], [], "")
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[5:] == ["variables k: 1, 2", "max trials 3", "scored on 1 example", "base score 50.00", "best trial 2"]


@pytest.mark.parametrize(
    ("changes", "advice"),
    [({}, "--resume r1"), ({"kind": "job"}, "--reuse r1"), ({"settings": {"rescored_from": "r0"}}, "runs rescore r0")],
)
def test_only_an_unfinished_run_gets_a_continuation(capsys, changes, advice):
    print_continuation(replace(RUN, **changes), None)
    assert capsys.readouterr().err == ""
    print_continuation(replace(RUN, state="stopped", **changes), None)
    assert advice in capsys.readouterr().err


def test_a_reason_to_wait_and_unconfirmed_spend_are_explained_once(capsys):
    with click.Context(click.Command("wait")), progress_bar("qa") as show:
        for reason in ("waiting for a limit", None, "waiting for a limit"):
            show({"waiting": reason})
            print_warnings({"spent": {"unconfirmed_usd": 0.5}})
    waiting, unconfirmed = capsys.readouterr().err.splitlines()
    assert waiting == "waiting for a limit"
    assert "0.50 USD is unconfirmed" in unconfirmed


@pytest.mark.parametrize(("code", "shown"), [(127, "127 (command not found)"), (1, "1")])
def test_the_exit_code_of_a_command_that_did_not_start_is_explained(capsys, code, shown):
    _print(replace(RUN, kind="job", state="failed", summary={"exit_code": code}), [], [], [], "")
    assert capsys.readouterr().out.endswith(f" {shown}\n")
