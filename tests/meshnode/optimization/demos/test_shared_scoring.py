"""Whole selections in virtual time: how the runs are divided, and what deadlines, faults and lies do to them."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections import Counter

import pytest

from meshnode.errors import BudgetUsedUp, InvalidInput, RemoteError, Unreachable
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.demos.scoring_runs import Run
from meshnode.optimization.demos.shared_scoring import ScoreRuns, accepted, missing_reports
from tests.meshnode.optimization.demos.app import examples
from tests.meshnode.optimization.demos.world import TRAIN, World


@functools.cache
def digest_without_faults():
    return World(4).select().digest


async def down(_task, _caller):
    return TaskReply(error=TaskError("ConnectionError", "the model server is down"))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("nodes", "tolerate", "copies"),
    [(7, None, 2), (1, None, 1), (3, None, 1), (4, None, 2), (4, 0, 1), (7, "max", 3), (10, 2, 3)],
)
def test_each_run_is_made_by_one_node_more_than_may_lie(nodes, tolerate, copies):
    world = World(nodes)
    chosen = world.select(tolerate=tolerate)
    assert (chosen.decided, len(chosen.demos)) == ("mesh" if nodes > 1 else "local", 3)
    assert set(world.scoring_runs.values()) == {copies}
    runs = [mesh.runs for mesh in world.meshes]
    assert min(runs) > max(runs) / 4
    assert sum(runs) <= estimated_runs(len(TRAIN), nodes, 3, tolerate=tolerate)


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["lies", "is out of range", "never responds", "lacks the handler", "fails"])
def test_one_faulty_scorer_in_four_changes_nothing(fault):
    world = World(4)
    faulty = world.meshes[1]
    honest = faulty.handlers[ScoreRuns]

    async def score(request, caller):
        if fault == "never responds":
            await asyncio.Event().wait()
        found = await honest(request, caller)
        return {at: 1e9 * (score != 1) if fault == "lies" else float("nan") for at, score in found.items()}

    if fault == "lacks the handler":
        del faulty.handlers[ScoreRuns]
    elif fault == "fails":
        faulty.serve(RunTask, lambda *given: (down if world.phase == "commitments" else world.work)(*given))
    else:
        faulty.serve(ScoreRuns, score)
    chosen = world.select()
    assert (chosen.decided, chosen.digest) == ("mesh", digest_without_faults())


@pytest.mark.parametrize("phase", ["candidates", "commitments"])
def test_a_dead_validator_is_not_waited_for(phase):
    world = World(4)
    world.on_run = lambda: world.phase == phase and world.meshes[1].crash()
    chosen = world.select(deadline_s=3600)
    assert (chosen.decided, chosen.warning) == ("mesh", "")
    assert world.seconds < 8, "the grace period of a slow validator is 10 s"


@pytest.mark.slow
def test_without_a_deadline_a_slow_model_makes_all_runs():
    fast, slow = World(2), World(2, run_s=8)
    chosen = slow.select()
    assert (chosen.decided, chosen.warning, chosen.digest) == ("mesh", "", fast.select().digest)
    assert slow.scoring_runs == fast.scoring_runs
    assert slow.seconds > 60


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_short_deadline_reports_the_runs_that_it_leaves_out(nodes):
    world = World(nodes, run_s=2)
    chosen = world.select(deadline_s=50)
    assert chosen.warning
    assert len(chosen.demos) == 3
    assert world.seconds <= 50


@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_nothing_is_certified_if_every_run_fails(nodes):
    world = World(nodes)
    for mesh in world.meshes:
        mesh.serve(RunTask, down)
    with pytest.raises(RemoteError, match="ConnectionError: the model server is down"):
        world.select()
    assert not any(state.commitments for state in world.meshes[0].state.machine.rounds)


@pytest.mark.sweep
@pytest.mark.parametrize(("nodes", "kind"), [(1, "ConnectionError"), (3, "KeyError"), (4, "ConnectionError")])
def test_an_outage_is_waited_out_whatever_its_error(nodes, kind):
    world, began = World(nodes), []

    async def work(task, caller):
        now = asyncio.get_running_loop().time()
        began.extend([now] * (not began and world.scoring_runs.total() > 10))
        return (
            TaskReply(error=TaskError(kind, "down"))
            if began and now < began[0] + 90
            else await world.work(task, caller)
        )

    for mesh in world.meshes:
        mesh.serve(RunTask, work)
    assert world.select().digest == World(nodes).select().digest
    assert world.seconds > 90


@pytest.mark.parametrize(("nodes", "phase"), [(2, ""), (1, "local"), (2, "decided")], ids=["pricing", "local", "test"])
def test_an_outage_outside_a_round_is_reported(nodes, phase):
    world = World(nodes)
    began = []

    async def work(task, caller):
        if not began and world.phase == phase and (not phase or world.scoring_runs.total() > 10):
            began.append(world.loop.time())
        if began and world.loop.time() < began[0] + 30:
            return TaskReply(error=TaskError("Unreachable", "the model server is down", code=Unreachable.code))
        return await world.work(task, caller)

    for mesh in world.meshes:
        mesh.serve(RunTask, work)
    chosen = world.select(examples(60), budget_usd=1)
    assert any("the model server is down" in one.reason for one in world.reports)
    assert "is down" not in world.reports[-1].reason + chosen.reason


@pytest.mark.parametrize("nodes", [1, 3, 4])
def test_a_used_up_budget_is_never_a_score(nodes):
    world, spent = World(nodes), TaskReply(error=TaskError("BudgetUsedUp", "no money", code=BudgetUsedUp.code))
    for mesh in world.meshes:
        mesh.serve(RunTask, lambda *given: spent if world.scoring_runs.total() > 20 else world.work(*given))
    with pytest.raises(BudgetUsedUp, match="no money"):
        world.select()
    assert not any(state.commitments for state in world.meshes[0].state.machine.rounds)


@pytest.mark.sweep
@pytest.mark.parametrize(("nodes", "unable", "after"), [(3, 0, 0), (3, 1, 0), (4, 0, 0), (3, 1, 12)])
def test_a_validator_without_the_model_abstains(nodes, unable, after):
    world = World(nodes)
    mesh = world.meshes[unable]
    mesh.serve(RunTask, lambda *given: (down if mesh.runs > after else world.work)(*given))
    chosen = world.select(examples(60))
    assert (chosen.decided, chosen.held_out.failed) == ("mesh", 0)
    assert f"{mesh.me.name} abstained" in chosen.warning
    assert mesh.me.node_id not in dict(chosen.proof.certificate.signatures)


@pytest.mark.slow
def test_the_runs_of_a_loaded_node_are_not_repeated():
    world = World(3)

    async def slowly(*given):
        await asyncio.sleep(20)
        return await world.work(*given)

    world.meshes[1].serve(RunTask, slowly)
    assert world.select().digest == World(3).select().digest
    assert set(world.scoring_runs.values()) == {1}


@pytest.mark.slow
def test_the_seed_decides_and_the_test_examples_play_no_part():
    world, train = World(3), examples(60)
    chosen = world.select(train)
    assert chosen.demos == World(3, run_s=1).select(train).demos != World(3).select(train, seed=1).demos
    runs = Counter(example for example, _ in world.scoring_runs)
    assert list(runs.values()).count(1) == chosen.held_out.examples >= 10
    assert chosen.held_out.base_score == 0 < chosen.held_out.interval[0] < chosen.held_out.score
    assert sum(mesh.runs for mesh in world.meshes) <= estimated_runs(60, 3, 3)


def test_a_request_for_an_unknown_candidate_is_rejected():
    world, errors = World(2), []
    honest = world.meshes[1].handlers[ScoreRuns]

    async def score(request, caller):
        for wrong in (Run(0, (-1,)), Run(len(TRAIN), (0,))):
            with pytest.raises(InvalidInput) as raised:
                await honest(ScoreRuns(request.round_id, [wrong]), caller)
            errors.append(raised.value)
        return await honest(request, caller)

    world.meshes[1].serve(ScoreRuns, score)
    assert world.select().decided == "mesh"
    assert errors


@pytest.mark.parametrize("f", [0, 1, 2])
def test_an_accepted_outcome_lies_between_honest_ones(f):
    """Every choice of up to f liars and their reports, with honest validators that vary or fail."""
    n = 3 * f + 1
    for liars in itertools.combinations(range(n), f):
        for lies, own in itertools.product(itertools.product((0, 4, 9, None), repeat=f), ((4,), (4, 5, 6), (None,))):
            reports = [lies[liars.index(one)] if one in liars else own[one % len(own)] for one in range(n)]
            given = []
            while (wanted := missing_reports(given, f)) and len(given) < n:
                given = reports[: len(given) + wanted]
            outcome = accepted(given, f)
            assert outcome is None if own == (None,) else min(own) <= outcome <= max(own)
