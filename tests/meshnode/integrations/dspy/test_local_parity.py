"""Remote runs match local DSPy in results, model requests, side effects and errors."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dspy
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

import meshnode
from meshnode.errors import MeshTimeout
from meshnode.integrations.dspy.forward_scheduler import NO_HEDGING
from meshnode.programs.isolation.copy_on_write_arrays import untouched
from meshnode.programs.isolation.state_diff import differences, name_of
from tests.meshnode.integrations.dspy.drawn import ODD, STEPS, Drawn, Note, Search
from tests.meshnode.integrations.dspy.model import Model

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

TRIED = int(os.environ.get("EXAMPLES", "30"))  # programs
step = st.sampled_from([(kind, argument) for kind, arguments in STEPS.items() for argument in arguments])
CHANGES: dict[str, Callable[[Any], None]] = {
    "nothing": lambda program: None,
    "a demo": lambda program: setattr(program.ask, "demos", [dspy.Example(question="json", answer="mail")]),
    "a word": lambda program: program.words.append("a"),
    "a note": lambda program: program.memory.notes.append(Note("mine")),
    "a retriever": lambda program: setattr(program, "search", Search("my text")),
    "a number in an array": lambda program: program.index.__setitem__(7, 5.0),
}
call = st.tuples(
    st.sampled_from(sorted(CHANGES)),
    st.sampled_from([None, "acme"]),
    st.sampled_from(sorted(ODD)),
    st.lists(step, max_size=5),
)


def done_by(program: Any, calls: list[Any], log: Path, model: Model) -> Any:
    """The externally observable behavior of a program's calls."""
    log.write_text("")
    before = Counter(model.asked)
    outcomes = []
    for change, tenant, odd, steps in calls:
        CHANGES[change](program)
        with dspy.context(trace=[], **({} if tenant is None else {"tenant": tenant})):
            try:
                outcome: Any = program(steps=steps, log=str(log), given=ODD[odd]())
            except Exception as error:
                outcome = type(error), error.args
            traced = [(inputs, outputs) for _, inputs, outputs in dspy.settings.trace]
        outcomes.append((outcome, repr(outcome), repr(traced)))
    return outcomes, Counter(model.asked) - before, log.read_text()


@pytest.mark.parametrize("keeps", ["nothing", "caller"])
@pytest.mark.slow
def test_any_program_behaves_the_same_remotely_and_locally(
    mesh: meshnode.BlockingMesh, model: Model, tmp_path: Path, keeps: str
) -> None:
    before = mesh.dspy_statistics()

    @settings(
        max_examples=TRIED,
        derandomize=True,
        phases=[Phase.generate],
        deadline=None,
        suppress_health_check=[HealthCheck.function_scoped_fixture],
    )
    @given(call, st.lists(call, max_size=2))
    def compare(first: Any, others: list[Any]) -> None:
        calls = [("nothing", *first[1:]), *others]  # a change before the first call may force all calls to run locally
        plain, remote = Drawn(), mesh.remote("drawn" if keeps == "nothing" else "drawn_keeping")
        expected = done_by(plain, calls, tmp_path / "log", model)
        assert done_by(remote, calls, tmp_path / "log", model) == expected
        left = differences(plain, remote, lambda *_: frozenset({"history", "stage", "callbacks"}))
        assert [name_of(way) for way, _, _ in left] == []

    compare()
    now = mesh.dspy_statistics()
    assert now["mesh"] - before.get("mesh", 0) >= TRIED, "it was the mesh that was tried"


@pytest.mark.parametrize("name", ["drawn", "drawn_keeping"])
def test_changes_from_concurrent_calls_accumulate(mesh: meshnode.BlockingMesh, name: str) -> None:
    program = mesh.remote(name)
    steps = [("remember", argument) for argument in ("number", "turns", "seen", "memory")]
    calls = [(program, {"steps": [*steps, ("wait", "0.01")], "log": ""})] * 24
    dspy.Parallel(num_threads=8, disable_progress_bar=True)(calls)
    assert (program.calls, len(program.turns), len(program.memory.notes), list(program.seen)) == (24, 24, 24, ["2"])


def test_callers_are_isolated_from_each_other(mesh: meshnode.BlockingMesh, model: Model) -> None:
    mine, theirs = mesh.remote("drawn"), mesh.remote("drawn")
    steps = [("remember", "turns"), ("remember", "memory"), ("remember", "closure"), ("ask", "json")]
    assert mine(steps=steps, log="").found == theirs(steps=steps, log="").found
    assert len(mine.turns) == len(theirs.turns) == 1


def test_an_optimizers_candidates_share_a_large_index(mesh: meshnode.BlockingMesh) -> None:
    program = mesh.remote("drawn")
    candidates = [program.deepcopy() for _ in range(3)]
    assert len({id(untouched(candidate.index)) for candidate in [program, *candidates]}) == 1
    candidates[0].index[0] = 1.0
    assert (program.index[0], candidates[1].index[0]) == (0.0, 0.0)


def test_worker_owned_attributes_are_shared_by_all_callers(mesh: meshnode.BlockingMesh) -> None:
    steps = [("remember", "number")]
    counts = [mesh.remote("drawn_sharing")(steps=steps, log="").found[2][0] for _ in range(6)]
    assert max(counts) >= 3, "two workers have counted six calls"


def test_unserializable_result_becomes_a_stand_in_without_a_rerun(
    mesh: meshnode.BlockingMesh, model: Model, ran_on_the_mesh: Callable[[], int]
) -> None:
    before = model.total
    prediction = mesh.remote("lock")(question="x")
    assert (prediction.answer, type(prediction.lock)) == ("unknown", meshnode.StandIn)
    with pytest.raises(AttributeError, match=r"prediction\.lock was a lock, which cannot be serialized"):
        prediction.lock.acquire()
    assert model.total - before == 1
    assert ran_on_the_mesh() == 1
    assert any("lock: a lock (prediction.lock) is not serializable" in warning for warning in mesh._linked()._warnings)


def test_program_with_tools_is_never_hedged(mesh: meshnode.BlockingMesh) -> None:
    assert mesh.remote("acting")(question="x").answer == "unknown"
    assert mesh._linked()._forwards["acting", None, False]._limits is NO_HEDGING


def test_finished_run_is_not_repeated_whatever_its_outcome(mesh: meshnode.BlockingMesh, model: Model) -> None:
    before, here = model.total, mesh.dspy_statistics().get("here", 0)
    with pytest.raises(meshnode.RemoteError, match="SystemExit: 3"):
        mesh.remote("raising")(question="exit")
    assert (model.total - before, mesh.dspy_statistics().get("here", 0)) == (1, here)


def test_timeout_fails_one_call_without_affecting_others(
    mesh: meshnode.BlockingMesh, model: Model, tmp_path: Path, ran_on_the_mesh: Callable[[], int]
) -> None:
    # Only the call that never ends has a short timeout, so a stall cannot make another one fail, or this one finish.
    before, slow_log, log = Counter(model.asked), tmp_path / "slow", tmp_path / "log"
    slow_log.touch()
    endless = {"steps": [("act", "slow"), ("ask", "slow"), *[("wait", "5")] * 30], "log": str(slow_log)}
    quick = {"steps": [("act", "quick"), ("ask", "quick"), ("wait", "0.01")], "log": str(log)}
    calls = [(mesh.remote("drawn_in_time"), endless), *[(mesh.remote("drawn"), quick)] * 11]
    parallel = dspy.Parallel(num_threads=6, max_errors=9, disable_progress_bar=True, return_failed_examples=True)
    results, _, errors = parallel(calls)
    assert [result is None for result in results] == [True] + [False] * 11
    assert [(type(error), "its timeout_s in @app.program" in str(error)) for error in errors] == [(MeshTimeout, True)]
    requests = Counter("slow" in str(request) for request in (Counter(model.asked) - before).elements())
    assert (requests[False], len(log.read_text().splitlines()), ran_on_the_mesh()) == (11, 11, 12)
    assert requests[True] <= len(slow_log.read_text().splitlines()) <= 1, "it may time out early, but never runs twice"


def test_unserializable_change_is_logged_once_and_counted(mesh: meshnode.BlockingMesh) -> None:
    before = mesh.dspy_statistics().get("changed", 0)
    mesh._linked()._warned_keys.clear()
    warning_count = len(mesh._linked()._warnings)
    program = mesh.remote("drawn")
    program.search = Search("my own text")
    for _ in range(2):
        program(steps=[], log="")
    assert mesh.dspy_statistics()["changed"] - before == 2
    assert len(mesh._linked()._warnings) == warning_count + 1


def test_attribute_read_by_an_external_function_counts_as_changed(mesh: meshnode.BlockingMesh) -> None:
    program = mesh.remote("read_outside")
    assert program().mode == "plain"
    program.mode = "fancy"
    assert program().mode == "fancy"
    program.note = "of an optimizer"
    del program.mode
    before = mesh.dspy_statistics()["mesh"]
    assert program().mode == "plain"
    assert mesh.dspy_statistics()["mesh"] == before + 1, "an unread attribute does not prevent a remote call"
