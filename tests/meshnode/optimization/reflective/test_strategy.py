"""The `gepa` strategy on a node, with plain programs and a model behind HTTP."""

import asyncio
import threading

import pytest

import meshnode
from meshnode.errors import InvalidInput, MeshError, UnknownMethod
from tests.meshnode.optimization.reflective.app import app, by_step
from tests.meshnode.optimization.reflective.model import Dictionary, words
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("gepa")]

DATA = words(28, kinds=4)
TRAIN, SCORED, TEST = DATA[:16], DATA[16:24], DATA[24:]


@pytest.fixture(scope="module")
def running():
    model = Dictionary()
    prices = {"small": 1000, "big": 10_000}  # a tenth of a cent and a cent for each request
    models = {name: {"base": model.base, "price_input": 0, "price_output": price} for name, price in prices.items()}
    with meshnode.connect(app=app, models=models) as mesh:
        yield mesh, model
    model.opened.set()
    model.close()


@pytest.fixture
def model(running):
    running[1].requests.clear()
    running[1].reflections.clear()
    return running[1]


@pytest.fixture
def optimize(running, tmp_path):
    def run(program="plain", **options):
        defaults = {"metric": "explained", "train": TRAIN, "test": TEST, "max_demos": 0, "options": {"width": 2}}
        return running[0].optimize(
            program, SCORED, strategy="gepa", runs=f"sqlite:///{tmp_path}/db", **defaults | options
        )

    yield run
    wait_until(lambda: "gepa" not in {thread.name for thread in threading.enumerate()}, "GEPA's thread to end")


def test_it_writes_instructions_from_feedback(optimize, model):
    result = optimize(reflection_model="big")
    assert (result.base_score, result.score, result.held_out.score) == (0, 100, 100)
    assert result.state == {"instructions": " ".join(f"word{n} means sense{n}." for n in range(4))}
    assert [trial.candidate.parents for trial in result.trials[:2]] == [(), (0,)]
    assert model.requests["big"] == len(model.reflections) > len(result.trials) - 1  # not every child is validated
    assert not any("minibatch" in one for one in result.warnings)
    assert result.evaluated == model.requests["small"]
    assert result.spent.usd == pytest.approx(model.requests["small"] / 1000 + model.requests["big"] / 100)


@pytest.mark.parametrize("metric", ["by_step", by_step], ids=["named", "callable"])
@pytest.mark.sweep
def test_each_step_gets_its_own_feedback_from_the_programs_model(optimize, model, metric):
    base = {"instructions": {"shorten": "Shorten it.", "define": "Define it."}}
    result = optimize("plain_steps", base=base, metric=metric, options={"width": 2, "minibatch": 6}, max_trials=4)
    assert result.score > 50
    assert "sense" not in result.state["instructions"]["shorten"]
    assert "word" not in result.state["instructions"]["define"]
    assert model.requests.keys() == {"small"}


def test_with_a_target_it_goes_on_to_the_cheaper_model(optimize):
    result = optimize(models=["big", "small"], target=100, options={"width": 1, "minibatch": 16})
    reflected = [trial.candidate.state["mesh_model"] for trial in result.trials if trial.candidate.note == "reflected"]
    assert reflected == ["big", "small"]
    assert (result.meets_target, result.state["mesh_model"]) == (True, "small")


def test_without_feedback_it_shows_the_expected_outputs_and_gives_up(optimize, model):
    result = optimize(metric="exact", options={"width": 1, "patience": 2})
    assert (len(result.trials), len(model.reflections), result.complete) == (1, 2, True)
    assert any(one.startswith("after 2 reflections, no proposed instructions had improved") for one in result.warnings)
    assert "## Expected Outputs of the Program\n### answer\nsense" in model.reflections[0]


def test_reflections_run_concurrently(optimize, model):
    async def run():
        model.gate, search = 0, asyncio.create_task(asyncio.to_thread(optimize, options={"width": 5}, max_trials=2))
        await asyncio.to_thread(wait_until, lambda: len(model.reflections) == 5, "five reflections in flight")
        model.opened.set()
        return await search

    assert len(asyncio.run(run()).trials) == 2


@pytest.mark.slow
def test_resuming_after_the_budget_repeats_no_request(optimize, model):
    options = {"reflection_model": "big", "options": {"width": 2, "minibatch": 1, "max_tokens": 1}}
    whole, requests = optimize(**options), model.requests.copy()
    model.requests.clear()
    first = optimize(**options, budget_usd=whole.spent.usd * 0.6)
    assert not first.complete
    assert 1 < len(first.trials) < len(whole.trials)
    assert first.spent.usd <= whole.spent.usd * 0.6
    assert first.held_out.examples == len(TEST), "the search leaves enough for the test"
    second = optimize(**options, run=first.run, budget_usd=whole.spent.usd * 100)
    assert [trial.candidate for trial in second.trials] == [trial.candidate for trial in whole.trials]
    assert model.requests == {"big": requests["big"], "small": requests["small"] + len(TEST)}  # the first best's test


def test_a_failing_reflection_model_ends_the_run_until_it_works(optimize, model, monkeypatch):
    runs, answer = [], model.answer

    def refuse_reflections(body):
        model.status = 400 if body["model"] == "big" else 200
        return answer(body)

    with monkeypatch.context() as patch:
        patch.setattr(model, "answer", refuse_reflections)
        with pytest.raises(MeshError, match="every reflection with 'big' failed"):
            optimize(reflection_model="big", on_run=runs.append)
    model.status = 200
    assert optimize(reflection_model="big", run=runs[0]).score == 100


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"reflection_model": "bgi"}, UnknownMethod, "no model 'bgi'"),
        ({"options": {"width": 0}}, InvalidInput, "width is 0"),
        ({"program": "stateless"}, InvalidInput, "takes no state"),
        ({"options": {"reflection_model": 1}}, InvalidInput, "a model's name"),
        ({"train": []}, InvalidInput, "training set is empty"),
        ({"base": {"instructions": [1]}}, InvalidInput, "must be a string"),
    ],
)
def test_a_search_that_cannot_work_fails_before_it_spends(optimize, model, options, error, message):
    with pytest.raises(error, match=message):
        optimize(**options)
    assert not model.requests
