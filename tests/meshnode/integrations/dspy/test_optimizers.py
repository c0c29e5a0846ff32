"""DSPy's own evaluators and optimizers, unmodified: over the mesh they find what they find locally."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import dspy
import pytest

import meshnode
from tests.meshnode.integrations.dspy.conftest import a_model, exact, examples
from tests.meshnode.integrations.dspy.model import Model
from tests.meshnode.integrations.dspy.optimizer_results import rows, state, with_feedback

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::Warning")]

Count = Callable[[], int]
Outcome = Any


def both(mesh: meshnode.BlockingMesh, count: Count, run: Callable[[Any], Outcome], name: str = "qa") -> Outcome:
    """Return the result of `run` on the remote program, asserting that it matches the local one."""
    remote = mesh.remote(name)
    outcome = run(remote)
    on_the_mesh = count()
    assert on_the_mesh > 0
    expected = run(mesh.local(remote))
    assert outcome == expected
    assert count() == on_the_mesh
    return outcome


def test_evaluate(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count) -> None:
    def run(program: Any) -> Outcome:
        program.predict.demos = examples("train")
        result = dspy.Evaluate(devset=examples("dev"), metric=exact, num_threads=4)(program)
        return result.score, rows(result)

    score, results = both(mesh, ran_on_the_mesh, run)
    assert 0 < score < 100
    assert [row[0] for row in results] == examples("dev")


def test_evaluate_scores_what_the_program_raises_as_failed(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count) -> None:
    def run(program: Any) -> Outcome:
        result = dspy.Evaluate(devset=examples("dev"), metric=exact, num_threads=2, failure_score=-1.0)(program)
        return result.score, rows(result)

    score, _ = both(mesh, ran_on_the_mesh, run, "raising")
    assert score == -100.0


def test_evaluate_gives_up_after_too_many_errors(mesh: meshnode.BlockingMesh) -> None:
    evaluate = dspy.Evaluate(devset=examples("dev"), metric=exact, num_threads=1, max_errors=2)
    with pytest.raises(Exception, match="Execution cancelled due to errors"):
        evaluate(mesh.remote("raising"))
    with pytest.raises(ValueError, match="empty"):
        evaluate(mesh.remote("qa"), devset=[])


def test_callbacks_on_evaluations_see_them_and_their_programs_stay_on_the_mesh(
    mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count
) -> None:
    seen: list[str] = []

    class Callback(dspy.utils.callback.BaseCallback):
        def on_evaluate_start(self, call_id: str, instance: Any, inputs: Any) -> None:
            seen.append(f"evaluate {isinstance(instance, dspy.Evaluate)}")

    with dspy.context(callbacks=[Callback()]):
        mesh.Evaluate(devset=examples("dev")[:1], metric=exact)(mesh.remote("qa"))
    assert seen == ["evaluate True"]
    assert ran_on_the_mesh() == 1


def test_inner_callbacks_see_the_same_events_as_locally(mesh: meshnode.BlockingMesh) -> None:
    seen: list[str] = []

    class Callback(dspy.utils.callback.BaseCallback):
        def on_module_end(self, call_id: str, outputs: Any, exception: Any = None) -> None:
            seen.append(f"module {type(outputs).__name__} {exception}")

        def on_lm_start(self, call_id: str, instance: Any, inputs: Any) -> None:
            seen.append(f"lm {instance.model}")

    remote = mesh.remote("qa")
    with dspy.context(callbacks=[Callback()]):
        remote(question="parse braces")
        local_events, seen = seen, []
        mesh.local(remote)(question="parse braces")
    assert local_events == seen == ["lm openai/tiny", "module Prediction None", "module Prediction None"]


def test_a_tracer_gets_the_same_tree_of_events_from_the_mesh(
    mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count
) -> None:
    from dspy.utils.callback import ACTIVE_CALL_ID

    class Tracer(dspy.utils.callback.BaseCallback):
        def __init__(self) -> None:
            self.depths: dict[str | None, int] = {None: 0}
            self.seen: list[Any] = []

        def start(self, call_id: str, instance: Any, inputs: Any) -> None:
            self.depths[call_id] = self.depths[ACTIVE_CALL_ID.get()] + 1
            self.seen.append((self.depths[call_id], type(instance).__name__, sorted(inputs)))

        def end(self, call_id: str, outputs: Any, exception: Any = None) -> None:
            self.seen.append((self.depths[call_id], isinstance(outputs, dspy.Prediction), exception))

        on_module_start = on_lm_start = on_adapter_format_start = on_adapter_parse_start = start
        on_module_end = on_lm_end = on_adapter_format_end = on_adapter_parse_end = end

    def events(program: Any) -> list[Any]:
        with dspy.context(callbacks=[tracer := Tracer()]):
            program(question="parse braces")
        return tracer.seen

    remote = mesh.remote("qa")
    assert events(remote) == events(mesh.local(remote))
    assert ran_on_the_mesh() == 1


def test_parallel_and_batch(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count) -> None:
    def run(program: Any) -> Outcome:
        batch = program.batch(examples("dev"), num_threads=4, disable_progress_bar=True)
        pairs = [(program, example.inputs()) for example in examples("dev")]
        together = dspy.Parallel(num_threads=4, disable_progress_bar=True)(pairs)
        return [prediction.toDict() for prediction in [*batch, *together]]

    assert len(both(mesh, ran_on_the_mesh, run)) == 12


def test_bootstrap_few_shot(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count) -> None:
    def run(program: Any) -> Outcome:
        optimizer = dspy.BootstrapFewShot(metric=exact, max_bootstrapped_demos=2, max_labeled_demos=4, max_rounds=2)
        return state(optimizer.compile(program, trainset=examples("train")))

    found = both(mesh, ran_on_the_mesh, run, "two_steps")
    assert len(found["reply.predict"]["demos"]) == 4


@pytest.mark.slow
def test_random_search(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count) -> None:
    def run(program: Any) -> Outcome:
        optimizer = dspy.BootstrapFewShotWithRandomSearch(
            metric=exact, max_bootstrapped_demos=2, max_labeled_demos=3, num_candidate_programs=2, num_threads=4
        )
        best = optimizer.compile(program, trainset=examples("train"), valset=examples("dev"))
        return state(best), [(found["seed"], found["score"]) for found in best.candidate_programs]

    assert len(both(mesh, ran_on_the_mesh, run)[1]) == 5


@pytest.mark.slow
def test_mipro(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count, model: Model) -> None:
    pytest.importorskip("optuna")

    def run(program: Any) -> Outcome:
        optimizer = dspy.MIPROv2(
            metric=exact, prompt_model=a_model(model), task_model=a_model(model), auto=None, num_candidates=3,
            max_bootstrapped_demos=1, max_labeled_demos=2, num_threads=4, seed=3,
        )  # fmt: skip
        best = optimizer.compile(
            program, trainset=examples("train"), valset=examples("dev"), num_trials=3, minibatch=False
        )
        return state(best), best.score

    both(mesh, ran_on_the_mesh, run)


@pytest.mark.slow
def test_simba(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count, model: Model) -> None:
    def run(program: Any) -> Outcome:
        optimizer = dspy.SIMBA(
            metric=exact,
            bsize=4,
            num_candidates=2,
            max_steps=1,
            max_demos=2,
            num_threads=4,
            prompt_model=a_model(model),
        )
        return state(optimizer.compile(program, trainset=examples("train"), seed=1))

    both(mesh, ran_on_the_mesh, run)


def test_gepa(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count, model: Model) -> None:
    def run(program: Any) -> Outcome:
        optimizer = dspy.GEPA(
            metric=with_feedback, max_metric_calls=30, reflection_lm=a_model(model), num_threads=4,
            reflection_minibatch_size=2, seed=1,
        )  # fmt: skip
        return state(optimizer.compile(program, trainset=examples("train"), valset=examples("dev")))

    both(mesh, ran_on_the_mesh, run, "two_steps")


@pytest.mark.slow
def test_copro(mesh: meshnode.BlockingMesh, ran_on_the_mesh: Count, model: Model) -> None:
    def run(program: Any) -> Outcome:
        optimizer = dspy.COPRO(metric=exact, prompt_model=a_model(model), breadth=2, depth=2)
        options = {"num_threads": 4, "display_progress": False, "display_table": 0}
        return state(optimizer.compile(program, trainset=examples("train"), eval_kwargs=options))

    both(mesh, ran_on_the_mesh, run)
