from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from meshnode.core.serialization import unpack
from meshnode.errors import AppError, InvalidInput, MeshError, UnknownMethod
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.optimization import registry
from meshnode.optimization.history import load_trials
from meshnode.optimization.optimizer import optimize
from meshnode.optimization.results import OptimizationResult
from meshnode.optimization.search_space import Range, domains
from meshnode.optimization.strategies import RandomSearch
from meshnode.optimization.trial_runner import RunRateLimiter
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Reason
from meshnode.storage import open_runs
from tests.meshnode.evaluation.mesh import as_mesh
from tests.meshnode.optimization.nearest import Program, examples, mesh_with


async def improve(program: Program, **options: Any) -> OptimizationResult:
    arguments = {"strategy": "random", "max_trials": 12, "max_demos": 6, "distributed": True, **options}
    return await optimize(as_mesh(mesh_with(program)), "qa", examples(), **arguments)


@pytest.mark.parametrize("strategy", ["random", "bootstrap", "beam", "genetic"])
async def test_a_better_state_is_found(strategy: str) -> None:
    result = await improve(Program(), strategy=strategy)
    assert (result.base_score, result.train, result.examples) == (0.0, 13, 25)
    assert result.score >= 50.0
    assert result.trials[result.best].candidate.state == result.state
    assert len(result.trials) == 12
    assert [trial.number for trial in result.trials] == list(range(12))


async def test_demo_examples_are_never_scored() -> None:
    program = Program()
    result = await improve(program)
    used_as_demos = {demo["n"] for trial in result.trials for demo in trial.candidate.state.get("demos", ())}
    evaluated = {n for _, n in program.runs}
    assert len(used_as_demos) > 10
    assert not used_as_demos & evaluated


async def test_variables_are_varied_without_demos() -> None:
    demos = [{"n": n, "answer": str(n // 10)} for n in (4, 14, 24, 34, 44, 54)]
    base = {"demos": demos, "variables": {"skew": 30}}
    skews = domains({"skew": Range(-30, 30)}, [])
    result = await improve(Program(), base=base, max_demos=0, variables=skews, strategy="beam", max_trials=40)
    assert (result.train, result.examples) == (0, 34)
    assert result.base_score < 20.0
    assert result.score == 100.0
    assert result.state["demos"] == demos


async def test_single_instruction_is_not_split_into_characters() -> None:
    result = await improve(Program(), instructions="Be brief.", max_demos=0, tags=None)
    assert {trial.candidate.state.get("instructions") for trial in result.trials} == {None, "Be brief."}


async def test_the_same_seed_gives_the_same_result_however_fast_the_nodes_answer() -> None:
    class Uneven(Program):
        async def answer(self, task: RunTask) -> TaskReply:
            reply = await super().answer(task)
            await asyncio.sleep(0.001 * (sum(self.runs.values()) % 5))
            return reply

    first, second = await improve(Program(), strategy="genetic"), await improve(Uneven(), strategy="genetic")
    assert first.trials == second.trials


async def test_equal_states_are_run_once(monkeypatch: pytest.MonkeyPatch) -> None:
    program = Program()
    base = {"demos": [{"n": 0, "answer": "0"}]}
    monkeypatch.setitem(registry._known, "plug-in", type("PlugIn", (RandomSearch,), {}))
    options: dict[str, Any] = {"strategy": "plug-in", "race": False, "test_share": 0, "parallel": 1}
    result = await improve(program, base=base, max_demos=0, variables=domains({"skew": [0, 1]}, []), **options)
    assert len(result.trials) == 12
    assert max(program.runs.values()) == 1
    assert result.evaluated == sum(program.runs.values()) == 3 * 59, "the base and each value once, without the demo"


async def test_unbuildable_state_fails_only_its_trial() -> None:
    class Picky(Program):
        async def answer(self, task: RunTask) -> TaskReply:
            if b'"skew":13' in (task.state or b""):
                raise AppError("program 'qa': not 13")
            return await super().answer(task)

    result = await improve(Picky(), max_demos=0, variables=domains({"skew": [13, 1]}, []), max_trials=8, seed=1)
    errors = {trial.error for trial in result.trials}
    assert errors == {"", "program 'qa': not 13"}
    assert len(result.trials) == 3


async def test_stateless_program_is_refused_before_it_runs() -> None:
    class Stateless(Program):
        async def answer(self, task: RunTask) -> TaskReply:
            if b"demos" in (task.state or b""):
                raise AppError("program 'qa': give it load_state(state: dict)", reason=Reason.TAKES_NO_STATE)
            return await super().answer(task)

    with pytest.raises(InvalidInput, match=r"'qa' takes no state.*give it an argument `state`"):
        await improve(program := Stateless(), parallel=1)
    assert not program.runs
    result = await improve(Stateless(), variables=domains({"skew": [0, 1]}, []))
    assert [trial.error for trial in result.trials] == [""] * 3, "only the variables are tried"


async def test_setup_error_aborts_after_the_base_trial() -> None:
    class Locked(Program):
        async def answer(self, task: RunTask) -> TaskReply:
            await super().answer(task)
            return TaskReply(error=TaskError("LMNotConfiguredError", "no model"))

    with pytest.raises(MeshError, match=r"no candidate can change: LMNotConfiguredError: no model; fix it"):
        await improve(program := Locked())
    assert len(program.runs) == 25, "each example, for the program as it is"
    result = await improve(Locked(), variables=domains({"model": ["a", "b"]}, []))
    assert len(result.trials) == 12, "another value may name another model"


async def test_it_is_refused_when_nothing_varies_or_an_option_is_unknown() -> None:
    with pytest.raises(InvalidInput, match="nothing to optimize"):
        await improve(Program(), max_demos=0)
    with pytest.raises(InvalidInput, match="no option 'speed'; it has base"):
        await improve(Program(), speed=3)
    with pytest.raises(InvalidInput, match="rate must be above 0"):
        await improve(Program(), rate=0)
    with pytest.raises(UnknownMethod):
        await optimize(as_mesh(mesh_with(Program())), "other", examples(), distributed=True)


async def test_rate_limit_is_never_exceeded_in_any_window() -> None:
    pace = RunRateLimiter(200)
    loop = asyncio.get_running_loop()
    at: list[float] = []

    async def one() -> None:
        await pace()
        sent_at = pace._next_at - 0.005  # by the clock itself, this test may be late: it can lose its turn just here
        assert sent_at <= loop.time()
        at.append(sent_at)

    waiting = [asyncio.create_task(one()) for _ in range(40)]
    waiting[3].cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    assert len(at) == 39
    assert all(later - earlier >= 0.005 - 1e-9 for earlier, later in pairwise(at))


@pytest.mark.parametrize("strategy", ["random", "bootstrap", "genetic"])
async def test_interrupted_run_resumes_without_repeating_work(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Rows that run ahead and hedged requests depend on timing, and may be cancelled before they count.
    monkeypatch.setattr("meshnode.evaluation.race_runner.AHEAD_PER_SLOT", 0)
    monkeypatch.setattr("meshnode.optimization.trial_runner.HEDGE_SAMPLES", 10_000)
    options: dict[str, Any] = {"strategy": strategy, "max_trials": 10, "parallel": 2, "checkpoint_every": 3}
    uninterrupted = await improve(Program(), **options)

    class Cut(Program):
        """Stops responding after a number of runs, to simulate an interruption."""

        async def answer(self, task: RunTask) -> TaskReply:
            assert named or unpack(task.example) is None, "the run has a name before anything is run"
            if sum(self.runs.values()) >= 140:
                stopped.set()
                await asyncio.Event().wait()
            return await super().answer(task)

    stopped = asyncio.Event()
    named: list[str] = []
    program = Cut()
    store = open_runs(f"sqlite:///{tmp_path / 'runs.db'}")
    work = asyncio.create_task(improve(program, **options, runs=store, on_run=named.append))
    await stopped.wait()
    work.cancel()
    await asyncio.wait([work])
    [run] = store.list_runs()
    assert (run.kind, run.state) == ("optimisation", "stopped")
    assert named == [run.run_id]
    journaled = len(store.load_finished(run.run_id, limit=10_000))
    resumed_program = Program()
    resumed = await improve(resumed_program, **options, runs=store, run=run.run_id)
    assert resumed.trials == uninterrupted.trials
    assert resumed.evaluated == sum(resumed_program.runs.values())
    finished_before = program.runs.keys()
    assert sum(resumed_program.runs[key] for key in finished_before) <= 140 - journaled, (
        "only work in flight is repeated"
    )

    run = store.load_run(run.run_id)
    assert run.state == "done"
    assert run.summary is not None
    assert (run.summary["score"], run.summary["state"]) == (uninterrupted.score, uninterrupted.state)
    scores = {point.step: point.value for point in store.load_history(run.run_id, "score")}
    assert scores == {trial.number: trial.score for trial in uninterrupted.trials if trial.is_scored}
    assert len(store.load_history(run.run_id, "score")) == len(scores), "no score is reported twice"
    assert load_trials(store, run.run_id) == uninterrupted.trials
    with pytest.raises(InvalidInput, match="has seed 0, not 5; resume it with its original settings"):
        await improve(Program(), **options, seed=5, runs=store, run=run.run_id)
    store.close()


class Recording(Program):
    def __init__(self) -> None:
        super().__init__()
        self.tasks: list[RunTask] = []

    async def answer(self, task: RunTask) -> TaskReply:
        reply = await super().answer(task)  # raises for a check that only builds the program
        self.tasks.append(task)
        return reply


async def test_candidates_run_in_lanes_and_grouped_by_instruction() -> None:
    await improve(program := Recording(), instructions=["One.", "Two."], parallel=3, race=False, test_share=0)
    tasks = program.tasks
    lanes = {task.state: task.lane for task in tasks if task.state}  # in the order in which candidates began
    assert all(task.lane == lanes[task.state] for task in tasks if task.state)
    assert sorted(list(lanes.values())[:3]) == sorted(set(lanes.values())) == [0, 1, 2]
    tasks.clear()
    await improve(program, instructions=["One.", "Two."], parallel=1, race=False, test_share=0)
    instructions = [b"Two." in task.state for task in tasks if b"instructions" in (task.state or b"")]
    assert instructions == sorted(instructions)
    assert len(set(instructions)) == 2
