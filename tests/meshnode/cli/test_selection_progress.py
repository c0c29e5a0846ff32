"""The progress lines of a demo selection."""

from meshnode.cli.optimize.selection_report import round_view


def test_piped_progress_shows_each_reason_to_wait_once(capsys):
    with round_view("mood") as show:
        for reason in ("no free worker", "error in req_1a", "no free worker", "error in req_b2"):
            show({"round": {"round_id": "r", "program": "mood", "phase": "invited", "reason": reason}})
    lines = capsys.readouterr().err.splitlines()
    assert [line.partition("; ")[2] for line in lines] == ["no free worker", "error in req_1a"]
