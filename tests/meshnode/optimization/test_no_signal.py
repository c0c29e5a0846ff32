"""Searches stop early if every score is 0, and go on if a task is only hard."""

import json
import random

import pytest

from consensus.selection.choice import Chooser, Weights
from meshnode.core.serialization import unpack
from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.optimization.demos.sequence_search import SequenceSearch
from meshnode.optimization.no_signal import no_signal_error, sample_steps
from meshnode.optimization.optimizer import optimize
from meshnode.recovery import Reason
from tests.meshnode.evaluation.mesh import as_mesh
from tests.meshnode.optimization.demos import app
from tests.meshnode.optimization.demos.topic_candidates import GROUPS, MERGED
from tests.meshnode.optimization.demos.world import World
from tests.meshnode.optimization.nearest import Program, examples, mesh_with

STRATEGIES = ["random", "bootstrap", "beam", "genetic"]


class Scripted(Program):
    """score: (state, example's number) -> a score."""

    def __init__(self, score):
        super().__init__()
        self.score = score

    async def answer(self, task):
        reply = await super().answer(task)
        return TaskReply(reply.prediction, float(self.score(json.loads(task.state or "{}"), unpack(task.example)["n"])))


async def search(program, **options):
    return await optimize(as_mesh(mesh_with(program)), "qa", examples(120), distributed=True, **options)


@pytest.mark.parametrize(("candidates", "size"), [(1, 500), (3, 20), (19, 60), (22, 7), (48, 1024)])
def test_the_sample_covers_candidates_and_examples_without_repeats(candidates, size):
    runs = [run for step in sample_steps(candidates, size) for run in step]
    assert min(200, candidates * size) <= len(runs) == len(set(runs)) <= max(200 + candidates, 8 * candidates) + 8
    assert len({at for _, at in runs}) >= min(size, 200)
    assert all(sum(own == one for own, _ in runs) >= min(size, 8) for one in range(candidates))


def test_the_message_is_one_short_line_that_shows_every_field():
    message = str(no_signal_error(200, {"text": "line\n" * 9999, "answer": "yes"}, {"label": "yes"}))
    assert (message.count("\n"), len(message) < 600) == (0, True)
    assert '"answer": "yes"} got the prediction {"label": "yes"}' in message


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_an_optimization_stops_after_the_base_and_a_sample(strategy):
    with pytest.raises(MeshError, match=r'scores were 0: for example, \{"n": .*"why": "it is near"\}') as stopped:
        await search(program := Scripted(lambda *_: 0), strategy=strategy)
    assert stopped.value.reason == Reason.NO_SIGNAL
    assert 200 < sum(program.runs.values()) < 300


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_an_optimization_goes_on_if_few_examples_can_be_solved(strategy):
    base = await search(program := Scripted(lambda *_: 1), max_trials=1, test_share=0)
    for solvable in sorted(n for _, n in program.runs)[:: base.examples // 2]:

        def score(state, n, solvable=solvable):
            return "demos" in state and n == solvable

        assert (await search(Scripted(score), strategy=strategy, max_trials=6, test_share=0)).score > 0


@pytest.mark.parametrize("max_demos", [0, 4])
async def test_an_optimization_goes_on_if_one_of_many_instructions_works(max_demos):
    options = {"instructions": [f"Rule {number}." for number in range(30)], "max_trials": 31, "max_demos": max_demos}
    result = await search(Scripted(lambda state, n: state.get("instructions") == "Rule 7." and n % 4), **options)
    assert (result.base_score, result.state["instructions"]) == (0, "Rule 7.")


async def test_a_base_of_0_costs_no_extra_runs_if_the_first_candidate_works():
    result = await search(program := Program(), test_share=0)
    assert result.base_score == 0
    assert sum(program.runs.values()) == sum(one.examples for one in result.trials)


async def test_0_is_a_success_if_the_target_is_negative():
    assert (await search(Scripted(lambda *_: 0), target=-50, max_trials=5)).meets_target


class Unsolvable(World):
    async def work(self, *given):
        reply = await super().work(*given)
        return TaskReply(reply.prediction, 0.0, seconds=reply.seconds)


@pytest.mark.parametrize(("nodes", "copies"), [(1, 1), (3, 1), (4, 2)])
def test_a_selection_stops_after_a_sample_without_a_local_fallback(nodes, copies):
    world = Unsolvable(nodes)
    with pytest.raises(
        MeshError, match=r'scores were 0: for example, \{.*thing.*\} got the prediction \{"answer"'
    ) as stopped:
        world.select(app.examples(120))
    assert stopped.value.reason == Reason.NO_SIGNAL
    assert 200 <= len(world.scoring_runs) <= world.scoring_runs.total() <= 250 * copies


def selected_score(score, seed):
    """Return the winner's score, or None after a stop. score: (example, the sequence's number) -> a score."""
    one, tried = SequenceSearch(Chooser(MERGED, 3, Weights(), 2), GROUPS, 3, 60, 880, seed, has_success=False), {}
    while runs := one.wanted():
        for run in runs:
            one.outcomes[run] = float(score(run.example, tried.setdefault(run.demos, len(tried))))
    return None if one.lacks_signal else one.ranking()[0].score


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    "score",
    [
        lambda example, _: example == 59,
        lambda example, sequence: sequence == 15 and example % 3 == 0,
        lambda example, sequence: random.Random(f"{example} {sequence}").random() < 0.03,
    ],
    ids=["one example", "one sequence", "rare luck"],
)
def test_a_selection_goes_on_if_the_task_is_hard(score, seed):
    assert selected_score(score, seed) > 0


def test_a_small_selection_with_only_zero_scores_names_the_likely_cause():
    chosen = World(1, program=lambda _example, _state: {"answer": "wrong"}).select(runs=5)
    assert any("does 'color' receive its state" in warning for warning in chosen.warnings)
