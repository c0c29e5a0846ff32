"""Racing, finite spaces and the held-out score, through `optimize`."""

import asyncio
from contextlib import closing

import pytest

from meshnode.cli.optimize.report import report
from meshnode.errors import InvalidInput
from meshnode.optimization import registry
from meshnode.optimization.pipeline.split_earlier import _split_off
from meshnode.optimization.search_space import Candidate
from meshnode.storage import open_runs
from tests.meshnode.optimization.chance import Chance

SKILLS = [*range(5, 60, 5), 90]


def test_trailing_candidates_are_dropped_and_never_outrank_the_winner():
    reports = []
    result = (program := Chance()).simulate(SKILLS, 200, on_progress=reports.append)
    winner = result.trials[result.best]
    assert (result.state, winner.examples, result.trials[0].examples) == ({"variables": {"skill": 90}}, 142, 142)
    assert [trial.number for trial in result.trials if not trial.dropped] == [0, result.best]
    assert max(trial.score for trial in result.trials) == result.score == winner.mean
    assert result.evaluated <= program.runs.total() < 0.45 * 142 * len(result.trials)
    assert {one.status for progress in reports for one in progress.trials} == {"running", "dropped", "done"}
    assert reports[-1].done == reports[-1].budget == 13


def test_racing_can_be_switched_off():
    result = Chance().simulate([10, 90], 40, race=False, test_share=0)
    assert ([trial.examples for trial in result.trials], result.evaluated, result.held_out) == ([40] * 3, 120, None)


@pytest.mark.slow
def test_slots_stay_busy_without_changing_the_outcome():
    skills, busy = range(56, 80, 3), Chance(slots=32, seconds=0.3)
    result = busy.simulate(skills, 400)
    assert busy.busy_s / result.seconds / 32 > 0.8
    assert Chance(slots=3).simulate(skills, 400).trials == result.trials


@pytest.mark.parametrize("strategy", ["random", "bootstrap", "beam", "genetic"])
def test_finite_space_is_tried_once(strategy):
    result = Chance().simulate([*SKILLS, 90], 4, strategy=strategy)
    assert sorted(trial.candidate.state["variables"]["skill"] for trial in result.trials[1:]) == SKILLS


def test_strategy_sees_each_example(monkeypatch):
    learned = []

    class Once:
        def __init__(self, space, rng):
            self.examples = space.examples

        def propose(self):
            return [Candidate({"variables": {"skill": skill}}) for skill in (0, 100)] if len(learned) == 1 else []

        def learn(self, trials):
            learned.extend((trial, self.examples) for trial in trials)

    monkeypatch.setitem(registry._known, "once", Once)
    Chance().simulate([0], 80, strategy="once")
    _, (poor, examples), (good, _) = learned
    assert (poor.dropped, poor.scores) == (True, dict.fromkeys(poor.feedback, 0.0))
    assert poor.feedback == {index: f"{examples[index]['n']} is wrong" for index in poor.scores}
    assert (good.dropped, good.scores, good.feedback) == (False, dict.fromkeys(range(len(examples)), 1.0), {})


@pytest.mark.parametrize("cut_at", [150, 330])
@pytest.mark.sweep
async def test_race_resumes_on_another_mesh_with_the_same_outcome(cut_at, tmp_path):
    skills = range(40, 90, 7)
    whole = await Chance().optimize(skills, 100)
    with closing(open_runs(f"sqlite:///{tmp_path}/runs.db")) as store:
        work = asyncio.create_task((first := Chance(slots=2)).optimize(skills, 100, runs=store, checkpoint_every=1))
        while first.runs.total() < cut_at and not work.done():  # noqa: ASYNC110 - the program has no events
            await asyncio.sleep(0)
        assert work.cancel()
        await asyncio.wait([work])
        options = {"runs": store, "run": store.list_runs()[0].run_id}
        resumed = await (second := Chance(slots=30)).optimize(skills, 100, **options)
        assert (resumed.trials, resumed.held_out) == (whole.trials, whole.held_out)
        assert len(first.runs.keys() & second.runs.keys()) <= 8, "only work in flight is repeated"
        again = await Chance().optimize(skills, 100, **options)
        assert (again.trials, again.held_out, again.evaluated) == (whole.trials, whole.held_out, 0)
        assert store.load_run(again.run).summary["held_out"]["score"] == whole.held_out.score


def test_report_leads_with_the_held_out_score(capsys):
    result = (program := Chance()).simulate([10, 95], 200)
    held_out = result.held_out
    assert (held_out.examples, held_out.established) == (58, True)
    assert held_out.interval[0] < 95 < held_out.interval[1]
    assert held_out.difference == held_out.score - held_out.base_score
    assert len({n for _, n in program.runs}) == result.examples + held_out.examples == 200
    report(result.to_json() | {"run": "r"}, None, as_json=False)
    labels = [line.split("  ")[0] for line in capsys.readouterr().out.splitlines()]
    assert labels[labels.index("score") - 2 :][:2] == ["held-out score", "improvement"]


def test_lucky_winner_is_not_established(capsys):
    result = Chance(seed=1).simulate(range(44, 50), 40, test=[{"n": n} for n in range(30, 140)])
    assert result.score > result.base_score
    assert (result.examples, result.held_out.examples, result.held_out.established) == (40, 100, False)
    report(result.to_json() | {"run": "r"}, None, as_json=False)
    assert "; not established" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "message"),
    [({"test": [{"n": 1}]}, "no example that the search does not use"), ({"test_share": 0.5}, "below 0.5")],
)
def test_unusable_test_set_is_rejected(options, message):
    with pytest.raises(InvalidInput, match=message):
        (program := Chance()).simulate([1], 10, **options)
    assert not program.runs


def test_copies_of_an_example_stay_on_one_side():
    pool = [{"n": n % 30, "m": 1} for n in range(90)]
    rest, test = _split_off(pool, 22, [{"m": 1, "n": n} for n in range(20)], 0)
    assert (len(rest), len(test)) == (69, 21)
    assert {one["n"] for one in test} <= set(range(20, 30)) - {one["n"] for one in rest}
