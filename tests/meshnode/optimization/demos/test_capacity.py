"""How the scoring follows the validators' slots and speeds, in virtual time."""

import asyncio
import random
from itertools import accumulate
from types import SimpleNamespace

import pytest

from consensus.selection.choice import Weights
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.optimization.demos import selection_run
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.demos.shared_scoring import TakeRuns
from tests.meshnode.optimization.demos.world import World, knows_shown_labels, labeled
from tests.simulation.replication.loop import run

TRAIN = labeled(48, 8)


def world_of(slots, slowdown=1, seed=0):
    """Return hosts whose runs take about a second. The last host is so many times as slow."""
    rng = random.Random(seed)

    def run_s(host):
        return rng.lognormvariate(0, 0.6) * (slowdown if host == len(slots) - 1 else 1)

    return World(len(slots), run_s, slots, knows_shown_labels)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("k", "hosts", "slots", "slowdown"),
    [(k, hosts, *last) for k in ("auto", 4) for hosts in (2, 4) for last in ((1, 1), (8, 30))],
)
def test_a_small_or_slow_host_does_not_set_the_pace(k, hosts, slots, slowdown):
    train = labeled(160) if k == "auto" else TRAIN
    without, beside = world_of([8] * hosts), world_of([*[8] * hosts, slots], slowdown)
    without.select(train, k)
    chosen = beside.select(train, k)
    assert len(chosen.proof.validators) == hosts + 1
    assert beside.seconds - 8 < 1.2 * without.seconds  # a host is given 5 s for its first run
    assert beside.meshes[-1].runs < 0.12 * beside.runs
    assert max(beside.scoring_runs.values()) == (1 if hosts < 4 else 2)


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["forges", "fails", "stalls"])
def test_a_lying_helper_cannot_write_or_block_the_candidates_of_a_small_host(fault):
    honest, world = (World(4, 1.0, [8, 8, 8, 1], knows_shown_labels) for _ in range(2))
    small = world.meshes[-1].me.node_id
    serve = world.meshes[0].handlers[RunTask]
    lies = []

    async def lie(task, caller):
        if caller.peer != small:
            return await serve(task, caller)
        lies.append(task)
        if fault == "stalls":
            await asyncio.Event().wait()
        if fault == "fails":
            return TaskReply(error=TaskError("ValueError", "a lie"))
        return TaskReply(pack({**unpack(task.example), "why": "a lie"}), 1.0)

    def proposed(one):
        return {own.demo for own in one.select(labeled(80), 4, runs=40).proof.candidates if own.node_id == small}

    world.meshes[0].serve(RunTask, lie)
    assert proposed(world) == proposed(honest) != set()
    assert lies


def test_a_host_that_is_too_late_with_its_candidates_does_not_delay_the_scoring():
    world = world_of([8] * 5, slowdown=100)
    rng = random.Random(0)
    world.program = lambda *given: {**knows_shown_labels(*given), "why": rng.random()}  # so helpers never agree
    chosen = world.select(TRAIN, "auto")
    assert world.meshes[-1].me.node_id not in {one.node_id for one in chosen.proof.candidates}
    assert world.began["decided"] - world.began["commitments"] < 15
    assert world.runs <= estimated_runs(len(TRAIN), 5, "auto", scores_vary=True)


def test_a_host_that_stalls_during_the_scoring_is_waited_for_only_once():
    def run_s(host):
        return 200.0 if host == 4 and "commitments" in world.began else 1.0

    world = World(5, run_s, [8] * 5, knows_shown_labels)
    chosen = world.select(labeled(160), "auto")
    assert (chosen.decided, chosen.held_out.score) == ("mesh", 100)
    assert world.seconds < 45


@pytest.mark.parametrize("run_s", [(5, 20, 20), (5, 5, 20)])
def test_a_slow_host_does_not_hold_back_the_repetition_of_a_failed_run(run_s):
    spans = []

    def timed(host):
        spans.append((world.loop.time(), world.loop.time() + run_s[host]))
        return run_s[host]

    def program(example, state):
        if not state.get("demos"):
            raise ValueError("cannot parse the response")
        return knows_shown_labels(example, state)

    world = World(3, timed, [8] * 3, program)
    assert world.select(TRAIN, "auto").sizes[-1].failed == 16
    busy_until = accumulate((end for _, end in spans), max)
    assert max(start - end for (start, _), end in zip(spans[1:], busy_until, strict=False)) < 6


@pytest.mark.slow
def test_timing_and_slots_change_neither_the_result_nor_much_of_the_bill():
    worlds = [world_of([8, 8, 8]), world_of([2, 30, 1], seed=1), world_of([4, 4, 4], slowdown=5, seed=2)]
    assert len({world.select(TRAIN, 4).digest for world in worlds}) == 1
    runs = [world.runs for world in worlds]
    assert 0.95 * max(runs) <= min(runs)
    assert max(runs) <= estimated_runs(len(TRAIN), 3, 4)


@pytest.mark.slow
def test_three_hosts_keep_most_slots_busy():
    world = world_of([8, 8, 8])
    world.select(labeled(160), 8)
    assert world.busy_s / world.seconds > 17


@pytest.mark.slow
@pytest.mark.parametrize(("k", "train"), [("auto", labeled(160)), (4, TRAIN)])
def test_ten_hosts_pay_what_four_do(k, train):
    four, ten = world_of([8] * 4), world_of([8] * 10)
    for world in (four, ten):
        assert world.select(train, k).tolerated == 1
    assert ten.runs < 1.1 * four.runs


def test_a_resumed_selection_does_not_pay_again_for_runs_that_were_handed_over(monkeypatch):
    monkeypatch.setattr(selection_run, "secrets", SimpleNamespace(token_hex=lambda _: "the same run"))
    world = world_of([8, 8, 8])
    handed_over = []
    honest = world.meshes[0].handlers[TakeRuns]

    async def hand_over(request, caller):
        positions = await honest(request, caller)
        handed_over.extend(positions)
        return positions

    async def select_twice():
        for _ in range(2):
            await world.services[0].select("color", labeled(120), k="auto", weights=Weights(), test_share=0)

    world.meshes[0].serve(TakeRuns, hand_over)
    run(world.loop, select_twice())
    assert handed_over
    assert set(world.scoring_runs.values()) == {1}
