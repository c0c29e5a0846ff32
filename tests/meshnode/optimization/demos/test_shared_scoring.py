"""Whole selections in virtual time: how the runs are divided, and what deadlines, faults and lies do to them."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections import Counter

import msgspec
import pytest

from consensus.selection.choice import Weights
from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput, RemoteError
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.optimization.demos import Demos
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.demos.set_search import Run
from meshnode.optimization.demos.shared_scoring import ScoreRuns, accepted, missing_reports
from tests.meshnode.optimization.demos.app import color, examples
from tests.meshnode.optimization.demos.in_process import form, keys_of
from tests.simulation.replication.loop import VirtualLoop, run

TRAIN = examples(8)
ROUND_ID = "0" * 32


class InlineLoop(VirtualLoop):
    def run_in_executor(self, _executor, func, *args):
        future = self.create_future()
        future.set_result(func(*args))
        return future


@pytest.fixture(autouse=True)
def _same_round(monkeypatch):
    monkeypatch.setattr("meshnode.optimization.demos.select.secrets.token_hex", lambda _: ROUND_ID)


class World:
    """Nodes that run the color program. scoring_runs: how often each was made. on_run: called before each."""

    def __init__(self, nodes, run_s=0.01):
        keys = keys_of(0, nodes)
        self.meshes = list(form(keys, "color", self.work).values())
        self.services = [
            Demos(mesh, sign=key.sign, public_key=key.public_key().public_bytes_raw(), mesh_id=lambda: "mesh")
            for mesh, key in zip(self.meshes, keys.values(), strict=True)
        ]
        for service in self.services:
            service.serve()
        self.run_s = run_s
        self.scoring_runs = Counter()
        self.on_run = lambda: None
        self.phase, self.seconds = "", 0.0

    async def work(self, task, _caller):
        self.on_run()
        await asyncio.sleep(self.run_s)
        example, state = unpack(task.example), msgspec.json.decode(task.state or b"{}")
        if self.phase and "demos" in state:
            self.scoring_runs[task.example, task.state] += 1
        prediction = color()(example, state=state)
        return TaskReply(pack(prediction), float(prediction["answer"] == example["answer"]), seconds=self.run_s)

    def select(self, **options):
        found = []

        def report(progress):
            self.phase = progress.phase

        async def select():
            found.append(
                await self.services[0].select("color", TRAIN, k=3, weights=Weights(), on_progress=report, **options)
            )
            self.seconds = loop.time() - started

        loop = InlineLoop()
        started = loop.time()
        run(loop, select())
        return found[0]


@functools.cache
def digest_without_faults():
    return World(4).select().digest


async def down(_task, _caller):
    return TaskReply(error=TaskError("ConnectionError", "the model server is down"))


@pytest.mark.parametrize(("nodes", "copies"), [(1, 1), (3, 1), (4, 2), (7, 3)])
def test_each_run_is_made_by_one_node_more_than_may_lie(nodes, copies):
    world = World(nodes)
    chosen = world.select()
    assert (chosen.decided, len(chosen.demos)) == ("mesh" if nodes > 1 else "local", 3)
    assert set(world.scoring_runs.values()) == {copies}
    runs = [mesh.runs for mesh in world.meshes]
    assert min(runs) > max(runs) / 4
    assert sum(runs) <= estimated_runs(len(TRAIN), nodes, 3)


@pytest.mark.parametrize("fault", ["lies", "is out of range", "never responds", "is an earlier release", "fails"])
def test_one_faulty_scorer_in_four_changes_nothing(fault):
    world = World(4)
    faulty = world.meshes[1]
    honest = faulty.handlers[ScoreRuns]

    async def score(request, caller):
        if fault == "never responds":
            await asyncio.Event().wait()
        return [(1_000_000 - one if fault == "lies" else -1) for one in await honest(request, caller)]

    if fault == "is an earlier release":
        del faulty.handlers[ScoreRuns]
    elif fault == "fails":
        faulty.serve(
            RunTask, lambda task, caller: (down if b'"demos"' in (task.state or b"") else world.work)(task, caller)
        )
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


def test_the_default_deadline_allows_all_runs_of_a_slow_model():
    fast, slow = World(2), World(2, run_s=8)
    chosen = slow.select()
    assert (chosen.decided, chosen.warning, chosen.digest) == ("mesh", "", fast.select().digest)
    assert slow.scoring_runs == fast.scoring_runs
    assert slow.seconds > 60


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_short_deadline_reports_the_runs_that_it_leaves_out(nodes):
    world = World(nodes, run_s=2)
    chosen = world.select(deadline_s=30)
    assert chosen.warning
    assert len(chosen.demos) == 3
    assert world.seconds <= 30


@pytest.mark.parametrize("nodes", [1, 2, 4])
@pytest.mark.parametrize("goes_down", ["at the start", "after the probe"])
def test_nothing_is_certified_if_every_run_fails(nodes, goes_down):
    world = World(nodes)
    for mesh in world.meshes:
        mesh.serve(RunTask, lambda *given: (down if world.phase or goes_down == "at the start" else world.work)(*given))
    with pytest.raises(RemoteError, match="ConnectionError: the model server is down"):
        world.select()
    state = world.meshes[0].state.machine.rounds.get(ROUND_ID)
    assert state is None or not state.commitments


def test_a_request_for_an_unknown_candidate_is_rejected():
    world, errors = World(2), []
    honest = world.meshes[1].handlers[ScoreRuns]

    async def score(request, caller):
        for wrong in (Run(0, (-1,)), Run(len(TRAIN), (0,))):
            with pytest.raises(InvalidInput) as raised:
                await honest(ScoreRuns(ROUND_ID, [wrong]), caller)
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
