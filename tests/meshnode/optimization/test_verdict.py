"""The choice of a search's result: by table, by seeded properties, and with a budget that ends at every request."""

import random

import pytest
from msgspec.structs import replace

import meshnode
from meshnode.optimization.pipeline.test import is_worse
from meshnode.optimization.results import HeldOut
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.optimization.verdict import Evidence, Measured, RaceAgain, RunTest, Verdict, verdict
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import Nodes

TARGET = 70


def trial(number, score, usd=1.0, *, dropped=False, examples=100):
    return Trial(
        number=number,
        candidate=Candidate({"instructions": str(number)}),
        score=score,
        examples=examples,
        scores=dict.fromkeys(range(examples), score / 100),
        cost_usd=usd * examples,
        dropped=dropped,
        meets_target=score >= TARGET and not dropped,
    )


def measured(right, count=40):
    return Measured([1.0] * right + [0.0] * (count - right), is_complete=count == 40)


TRIALS = [trial(0, 50), trial(1, 90, examples=32), trial(2, 60, dropped=True), trial(3, 75, 10, dropped=True)]
SIMILAR = RaceAgain((0, 2))
ALL = RaceAgain((0, 1, 2, 3))
UNPAID = {SIMILAR: None, RaceAgain((0, 1, 2)): None}
PASSED = measured(40)
NARROW = measured(32)  # passes only the first test of its kind
FAILED = measured(10)
#: (tests, winners, best, meets_target, wanted)
TABLE = {
    "untested": ({}, {}, 1, False, RunTest(1)),
    "confirmed": ({1: NARROW}, {}, 1, True, None),
    "stopped after one lucky row": ({1: measured(1, 1)}, {}, 1, False, RunTest(1)),
    "stopped after enough rows": ({1: measured(20, 20)}, {}, 1, True, RunTest(1)),
    "rejected": ({1: FAILED}, {}, 1, False, SIMILAR),
    "a weaker rival is in its test": ({1: FAILED, 2: measured(0, 3)}, {SIMILAR: trial(2, 72)}, 1, False, RunTest(2)),
    "a stronger rival is in its test": ({1: FAILED}, {SIMILAR: trial(2, 95)}, 2, False, RunTest(2)),
    "the rival passes": ({1: FAILED, 2: PASSED}, {SIMILAR: trial(2, 72)}, 2, True, None),
    "the rival's test is strict": ({1: FAILED, 2: NARROW}, {SIMILAR: trial(2, 72)}, 1, False, RunTest(3)),
    "the rival is below the target": ({1: FAILED}, {SIMILAR: trial(2, 60)}, 1, False, RunTest(3)),
    "the expensive one passes": ({1: FAILED, 3: NARROW}, {SIMILAR: None}, 3, True, None),
    "all fail": ({1: FAILED, 3: FAILED}, UNPAID, 1, False, ALL),
    "no race is affordable": ({1: FAILED, 3: FAILED}, UNPAID | {ALL: None}, 1, False, None),
    "an early score loses the last race": ({1: FAILED, 3: FAILED}, UNPAID | {ALL: trial(3, 80)}, 3, False, None),
}


@pytest.mark.parametrize(("tests", "winners", "best", "is_met", "wanted"), TABLE.values(), ids=TABLE)
def test_the_verdict_on_a_target(tests, winners, best, is_met, wanted):
    found = verdict(TRIALS, TARGET, Evidence(tests, winners))
    assert (found.best.number, found.best.meets_target, found.wanted) == (best, is_met, wanted)
    assert found.skips_cheaper == (is_met and best == 3)


def test_without_a_test_the_scoring_set_decides():
    assert verdict(TRIALS, TARGET, None) == Verdict(TRIALS[1])


@pytest.mark.parametrize(
    ("high", "score", "expected"), [(-1, 50, True), (0, 50, False), (5, 50, False), (-1, 90, False)]
)
def test_a_result_is_worse_only_beyond_chance_and_off_target(high, score, expected):
    scores = {"examples": 40, "score": 80, "base_score": 90, "difference": -10}
    found = HeldOut(**scores, interval=None, difference_interval=(-20, high), established=False)
    best = trial(1, score)
    assert is_worse(found, meets_target=best.meets_target) == bool(Verdict(best, found).warnings) == expected


@pytest.mark.parametrize("target", [TARGET, None])
def test_every_verdict_on_the_way_is_confirmed_or_has_the_best_score(target):
    for seed in range(200):
        rng = random.Random(seed)
        trials = [
            trial(number, rng.randint(40, 100), 3 ** rng.randrange(4), dropped=number > 0 and rng.random() < 0.6)
            for number in range(rng.randint(1, 10))
        ]
        trials = [replace(one, meets_target=one.meets_target and target is not None) for one in trials]
        evidence = Evidence()
        requested = []
        while None not in requested:
            found = verdict(trials, target, evidence)
            if found.best.meets_target:
                assert sum(evidence.tests[found.best.number].scores) >= 0.4 * target <= 0.4 * found.best.score, seed
            else:
                known = [*trials, *filter(None, evidence.winners.values())]
                assert found.best.score == max(one.score for one in known if not one.dropped), seed
            assert found.wanted not in requested, seed
            requested.append(found.wanted)
            match found.wanted:
                case RunTest(number):
                    evidence.tests[number] = measured(rng.randint(15, 36))
                case RaceAgain(numbers):
                    winner = replace(trials[rng.choice(numbers)], dropped=False)
                    evidence.winners[found.wanted] = rng.choice([None, winner])
        assert found.best.number in evidence.tests, seed


app = meshnode.App()
RIGHT_OF_FOUR = {"": 1, "best": 4, "second": 3}


@app.program("overfit")
def overfit():
    """Fails every test example. "second" costs a little more than "best"."""

    def run(inputs, session, state=None):
        instructions = (state or {}).get("instructions", "")
        session.models.chat("small", instructions or "base", max_tokens=10)
        return {"answer": "yes" if inputs["n"] < RIGHT_OF_FOUR[instructions] else "no"}

    return run


@pytest.mark.slow
async def test_a_budget_that_ends_at_any_request_keeps_the_best_candidate(tmp_path):
    async def respond(request, write):
        tokens = 10 if request.json["messages"][-1]["content"] == "second" else 9
        await completion("ok", usage={"prompt_tokens": 1, "completion_tokens": tokens})(request, write)

    rows = [{"n": n, "answer": "yes"} for n in range(16)]
    options = {"instructions": ["best", "second"], "max_demos": 0, "target": TARGET, "test": rows[4:]}
    options["runs"] = f"sqlite:///{tmp_path}/db"
    nodes = Nodes("lan")
    async with Stub(respond) as stub:
        try:
            models = {"small": {"base": stub.base, "price_input": 0, "price_output": 100}}
            node = await nodes.start("a", app=app, models=models, workers=1)
            whole = await node.optimize("overfit", rows[:4], **options)
            for requests in range(5, whole.evaluated + 1):
                found = await node.optimize("overfit", rows[:4], **options, budget_usd=0.0009 * requests)
                assert found.score == max(one.score for one in found.trials if not one.dropped), requests
                assert not found.meets_target
            assert (found.state, found.held_out, found.complete) == (whole.state, whole.held_out, False)
            resumed = await node.optimize("overfit", rows[:4], **options, budget_usd=1, run=found.run)
            assert (resumed.state, resumed.complete) == ({"instructions": "best"}, True)
        finally:
            await nodes.close()
