"""The nearest examples and the larger set, as candidates of a search and as states of plain programs."""

import json
import threading

import pytest

import meshnode
from meshnode.optimization.demo_kinds import affords_larger
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.programs.nearest_demos import NearestIndex, Retrieval
from meshnode.workers.program_builder import Programs
from tests.meshnode.optimization.topics import answer, rows

app = meshnode.App()
BUILDS = []


class Loading:
    def __init__(self, lock=None):
        BUILDS.append(1)
        self.demos, self.lock = [], lock

    def load_state(self, state):
        self.demos += state["demos"]

    def __call__(self, inputs):
        return answer(inputs, self.demos)


@app.program("argument")
def argument():
    BUILDS.append(1)
    return lambda inputs, state=None: answer(inputs, (state or {}).get("demos", ()))


app.program("loading")(lambda: Loading())
app.program("with_library_object")(lambda: Loading(threading.Lock()))


@pytest.mark.parametrize(("name", "builds"), [("argument", 1), ("loading", 1), ("with_library_object", 3)])
def test_states_share_one_build_unless_that_could_mix_them(name, builds):
    BUILDS.clear()
    programs, data = Programs(app), rows(3, 3)
    built = [programs.build(name, json.dumps({"demos": [one]}).encode()) for one in data]
    assert [one.call(data[0], None)["answer"] for one in built] == ["a0", "?", "?"]
    assert len(BUILDS) == builds


@pytest.mark.parametrize(
    "copy",
    [
        "my card was charged twice",
        "My card was  charged TWICE!",
        "my card was charged twice today",
        "card charged twice my was",
    ],
)
def test_an_input_sees_its_neighbor_last_but_no_copy_of_itself(copy):
    template = " ".join(f"word{n}" for n in range(50))
    texts = [copy, "twice the fee", *(f"other{n}" for n in range(6))]
    index = NearestIndex(Retrieval(8, ["text", "policy"], [{"text": one, "policy": template} for one in texts]))
    shown = [one["text"] for one in index.nearest({"text": "my card was charged twice", "policy": template})]
    assert (len(shown), shown[-1]) == (7, "twice the fee")


@pytest.mark.parametrize(
    ("program", "strategy"), [("argument", "random"), ("loading", "beam"), ("argument", "genetic")]
)
@pytest.mark.sweep
async def test_the_nearest_examples_win_and_the_saved_state_scores_what_was_reported(nodes, program, strategy):
    node, data = await nodes.start("a", app=app), rows(100, 20)
    options = {"test": data[80:], "retrieve": True, "max_demos": 2, "max_trials": 14, "strategy": strategy}
    found = await node.optimize(program, data[:80], **options)
    assert (found.kinds["nearest examples"].trial, found.held_out.score) == (found.best, 100)
    assert "larger set" not in found.kinds
    assert not any(one in found.state["demos"]["examples"] for one in data[80:])
    assert (await node.optimize(program, data[:80], run=found.run, **options)).evaluated == 0
    await node.programs.promote(program, json.loads(json.dumps(found.state)))
    assert (await node.evaluate(program, data[80:])).score == 100
    again = await node.optimize(program, data, max_trials=2)
    assert (again.base_score, again.examples) == (100, pytest.approx(55, abs=10)), "its pool can still be scored"
    assert again.held_out.examples <= 20, "but is never tested on"


async def test_copies_of_an_example_do_not_flatter_the_nearest_ones(nodes):
    node = await nodes.start("a", app=app)
    data = [{**one, "text": prefix + one["text"]} for one in rows(30, 30) for prefix in ("", "Hi! ")]
    assert (await node.optimize("argument", data, retrieve=True, max_trials=3)).kinds["nearest examples"].score == 0


@pytest.mark.parametrize(("topics", "kind"), [(16, "larger set"), (4, "fixed set")])
async def test_the_larger_set_wins_only_if_it_is_better(nodes, topics, kind):
    node = await nodes.start("a", app=app)
    found = await node.optimize("argument", rows(120, topics), max_trials=4, retrieve=kind == "fixed set")
    assert found.kinds[kind].trial == found.best
    assert found.kinds["larger set"].demos > 16


def test_a_small_budget_leaves_the_larger_set_out():
    base = Trial(number=0, candidate=Candidate({}), score=0, examples=60, cost_usd=0.1)
    assert [affords_larger(base, usd) for usd in (1, 20, None)] == [False, True, True]
