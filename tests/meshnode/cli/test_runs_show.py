"""The output of `meshnode runs show`."""

import pytest
from msgspec.structs import replace

from meshnode.cli.runs.commands import _print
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


@pytest.mark.parametrize("calls", [60, 80])
def test_a_table_that_omits_calls_says_so(capsys, calls):
    tokens = {"prompt_tokens": 9, "completion_tokens": 9}
    run = replace(RUN, summary={"spent": {"usd": 0.5, "calls": calls, **tokens}})
    _print(run, [], [{"model": "big", "usd": 0.25, "calls": 60, "failed": 0, **tokens}], [], "")
    assert ("stored rows only" in capsys.readouterr().err) == (calls > 60)
