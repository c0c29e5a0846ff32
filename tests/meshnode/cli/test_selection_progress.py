"""The progress lines of a demo selection."""

from meshnode.cli.optimize.selection_report import round_view
from meshnode.optimization.demos.progress import plain
from tests.meshnode.optimization.demos.world import World, examples


def test_piped_progress_shows_each_reason_to_wait_once(capsys):
    with round_view("mood") as show:
        for reason in ("no free worker", "error in req_1a", "no free worker", "error in req_b2"):
            show({"round": {"round_id": "r", "program": "mood", "phase": "invited", "reason": reason}})
    lines = capsys.readouterr().err.splitlines()
    assert [line.partition("; ")[2] for line in lines] == ["no free worker", "error in req_1a"]


def test_a_local_selection_shows_its_scoring_and_its_test(capsys):
    world = World(1)
    chosen = world.select(examples(60), runs=100)
    with round_view("mood") as show:
        for progress in world.reports:
            show({"round": plain(progress)})
    first, *scoring, last = (line for line in capsys.readouterr().err.splitlines() if "locally" in line)
    assert first == f"mood: selecting locally: {chosen.reason}"
    assert 3 <= len(scoring) <= 5
    assert scoring[-1] == f"mood: selecting locally: 100% scored; {chosen.reason}"
    assert last == f"{scoring[-1]}; testing on {chosen.held_out.examples} held-out examples"
