"""Versions of DSPy's Evaluate, BootstrapFewShot and random search that use the whole mesh, with identical results.

Evaluate          sizes its thread pool to the mesh, and leaves finished rows in `partial` after Ctrl-C.
BootstrapFewShot  runs a window of examples speculatively, each with a copy of the teacher, then replays
                  the outcomes through DSPy's code in order. Some attempts may be wasted.
Random search     compiles and evaluates its independent candidates concurrently. Ties go to the first.
"""

from __future__ import annotations

import contextvars
import functools
import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import dspy
from dspy.evaluate import EvaluationResult

from meshnode.evaluation.options import RunOptions, check_options
from meshnode.integrations.dspy.evaluation_store import EvaluationRecord
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.evaluation_guard import has_failure, run_guarded
from meshnode.integrations.dspy_patches.requests import OBSERVER_SETTING


class MeshEvaluate(dspy.Evaluate):
    """A `dspy.Evaluate` that keeps its last result in `partial`, even if the evaluation was interrupted.

    With `mesh_id`, each evaluation is stored as a run of that mesh, under `name`. `run` is the last one's id.
    """

    def __init__(
        self,
        *,
        mesh_id: str | None = None,
        name: str | None = None,
        mesh_threads: Callable[[], int | None] = lambda: None,
        **options: Any,
    ) -> None:
        """The thread count is `num_threads`, else `mesh_threads()`, else DSPy's."""
        super().__init__(**options)
        check_options(RunOptions, {"name": name})
        self.partial: Any = None
        self.run: str | None = None
        self._mesh_id, self._name = mesh_id, name
        self._mesh_threads = mesh_threads

    def __call__(
        self, program: Any, metric: Any = None, devset: Any = None, num_threads: Any = None, **options: Any
    ) -> Any:
        """Evaluate; see `dspy.Evaluate`."""
        metric = metric if metric is not None else self.metric
        devset = devset if devset is not None else self.devset
        if num_threads is None and self.num_threads is None:
            num_threads = self._mesh_threads()
        done: dict[int, tuple[Any, Any, Any]] = {}
        recording = _recording_metric(metric, done) if metric is not None else None
        self.partial = self.run = None
        record = None
        if self._mesh_id is not None and metric is not None:
            record = EvaluationRecord(program, metric, self._mesh_id, self._name)
        try:
            with nullcontext() if record is None else dspy.context(**{OBSERVER_SETTING: record.observer}):
                self.partial = super().__call__(
                    program, metric=recording, devset=devset, num_threads=num_threads, **options
                )
        except BaseException:
            rows = [done[id(example)] for example in devset or [] if id(example) in done]
            score = round(100 * sum(row[2] for row in rows) / len(rows), 2) if rows else 0.0
            self.partial = EvaluationResult(score=score, results=rows)
            if record is not None and rows:
                self.run = record.save(rows, complete=False)
            raise
        if record is not None:
            self.run = record.save([done.get(id(example), (example,)) for example in devset], complete=True)
        return self.partial


@dataclass
class _Attempt:
    """The outcome of one round on one example. `trace` identifies predictors by index."""

    prediction: Any = None
    trace: list[tuple[int | None, Any, Any, Any]] | None = None
    failed: Exception | None = None  # raised by the program
    value: Any = None
    metric_failed: Exception | None = None


class MeshBootstrapFewShot(dspy.BootstrapFewShot):
    """A speculative `dspy.BootstrapFewShot`. `window` limits concurrent examples; None uses the mesh's slots.

    The metric is called from several threads, as in `dspy.Evaluate`.
    """

    def __init__(self, *, mesh_slots: Callable[[], int], window: int | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.teacher: Any = None
        self.metric: Any = options.get("metric")
        self._mesh_slots = mesh_slots
        self._window = window
        self._ahead: _Lookahead | None = None
        hooks.works(table.BOOTSTRAP)  # warns if DSPy no longer calls the overrides below

    def _bootstrap(self, *, max_bootstraps: int | None = None) -> None:
        wanted = max_bootstraps or self.max_bootstrapped_demos
        width = max(1, self._window or self._mesh_slots())
        self._ahead = _Lookahead(self, wanted, width)
        try:
            super()._bootstrap(max_bootstraps=max_bootstraps)
        finally:
            self._ahead.close()
            self._ahead = None

    def _bootstrap_one_example(self, example: Any, round_idx: int = 0) -> Any:
        if self._ahead is None:
            return super()._bootstrap_one_example(example, round_idx)
        attempt = self._ahead.outcome(round_idx)
        teacher: Any = self.teacher
        metric: Any = self.metric
        self.teacher = _ReplayTeacher(teacher, attempt)
        if metric is not None:
            self.metric = _recorded_metric(metric, attempt)
        try:
            success = super()._bootstrap_one_example(example, round_idx)
        finally:
            self.teacher, self.metric = teacher, metric
        self._ahead.took(success=bool(success))
        return success


class _Lookahead:
    """Runs upcoming examples speculatively."""

    def __init__(self, optimizer: MeshBootstrapFewShot, wanted: int, width: int) -> None:
        self._optimizer = optimizer
        self._teacher = optimizer.teacher  # the optimizer's teacher and metric are swapped during replay
        self._metric = optimizer.metric
        self._wanted = wanted
        self._width = width
        self._threads = ThreadPoolExecutor(width, thread_name_prefix="bootstrap")
        self._tried: dict[int, Future[list[_Attempt]]] = {}
        self._index = -1
        self._taken = self._succeeded = 0

    def outcome(self, round_idx: int) -> _Attempt:
        """Return an attempt on the current example. DSPy requests them in order, starting with round 0."""
        if round_idx == 0:
            self._index += 1
        self._run_ahead()
        return self._tried[self._index].result()[round_idx]

    def took(self, *, success: bool) -> None:
        """Record that DSPy consumed an attempt."""
        self._taken += 1
        if success:
            self._succeeded += 1

    def close(self) -> None:
        """Cancel queued attempts and let running ones finish."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _run_ahead(self) -> None:
        # Size the lookahead by the success rate so far: little waste when it is high, all slots busy when it is low.
        rate = (self._succeeded + 1) / (self._taken + 1)
        ahead = min(self._width, math.ceil((self._wanted - self._succeeded) / rate))
        for index in range(self._index, min(self._index + max(1, ahead), len(self._optimizer.trainset))):
            if index not in self._tried:
                # Copy the context, so that the caller's dspy.context applies in the thread.
                run = contextvars.copy_context().run
                self._tried[index] = self._threads.submit(run, self._rounds, self._optimizer.trainset[index])

    def _rounds(self, example: Any) -> list[_Attempt]:
        attempts: list[_Attempt] = []
        for round_idx in range(self._optimizer.max_rounds):
            attempts.append(run_guarded(functools.partial(self._try, example, round_idx)))
            if self._succeeds(attempts[-1]):
                break
        return attempts

    def _try(self, example: Any, round_idx: int) -> _Attempt:
        """Run the first half of `BootstrapFewShot._bootstrap_one_example` on a copy of the teacher."""
        attempt = _Attempt()
        teacher, metric = self._teacher.deepcopy(), self._metric
        with dspy.context(trace=[], **self._optimizer.teacher_settings):
            try:
                lm = dspy.settings.lm
                lm = lm.copy(rollout_id=round_idx, temperature=1.0) if round_idx > 0 else lm
                with dspy.context(**({"lm": lm} if round_idx > 0 else {})):
                    for _, predictor in teacher.named_predictors():
                        predictor.demos = [demo for demo in predictor.demos if demo != example]
                    attempt.prediction = teacher(**example.inputs())
                    trace = dspy.settings.trace
            except Exception as error:  # re-raised during replay
                attempt.failed = error
                return attempt
            positions = {id(predictor): position for position, (_, predictor) in enumerate(teacher.named_predictors())}
            attempt.trace = [
                (positions.get(id(predictor)), predictor, inputs, outputs) for predictor, inputs, outputs in trace
            ]
            if metric is not None:
                try:
                    attempt.value = metric(example, attempt.prediction, trace)
                except Exception as error:
                    attempt.metric_failed = error
        return attempt

    def _succeeds(self, attempt: _Attempt) -> bool:
        if attempt.failed is not None or attempt.metric_failed is not None:
            return False
        if self._metric is None:
            return True
        try:
            threshold = self._optimizer.metric_threshold
            return bool(attempt.value >= threshold if threshold else attempt.value)
        except Exception:  # DSPy hits and counts the same error during replay
            return False


class _ReplayTeacher:
    """A stand-in teacher that replays a recorded attempt with the real teacher's predictors."""

    def __init__(self, teacher: Any, attempt: _Attempt) -> None:
        self._teacher = teacher
        self._attempt = attempt

    def named_predictors(self) -> Any:
        return self._teacher.named_predictors()

    def __call__(self, **_: Any) -> Any:
        if self._attempt.failed is not None:
            raise self._attempt.failed
        predictors = [predictor for _, predictor in self._teacher.named_predictors()]
        for position, other, inputs, outputs in self._attempt.trace or []:
            dspy.settings.trace.append((other if position is None else predictors[position], inputs, outputs))
        return self._attempt.prediction


def _recorded_metric(metric: Any, attempt: _Attempt) -> Any:
    class Recorded:
        def __repr__(self) -> str:
            return repr(metric)

        def __call__(self, *_: Any) -> Any:
            if attempt.metric_failed is not None:
                raise attempt.metric_failed
            return attempt.value

    return Recorded()


class MeshRandomSearch(dspy.BootstrapFewShotWithRandomSearch):
    """A `dspy.BootstrapFewShotWithRandomSearch` that compiles and evaluates candidates concurrently."""

    def __init__(self, *, mesh_slots: Callable[[], int], **options: Any) -> None:
        super().__init__(**options)
        self._mesh_slots = mesh_slots

    def compile(self, student: Any, *, restrict: Any = None, **options: Any) -> Any:
        """Return the best candidate, with all candidates in its `candidate_programs`, as DSPy does."""
        seeds = [seed for seed in range(-3, self.num_candidate_sets) if restrict is None or seed in set(restrict)]
        if not seeds:
            return super().compile(student, restrict=restrict, **options)  # let DSPy report the error
        slots = self._mesh_slots()
        width = min(len(seeds), max(1, slots))
        own = self.num_threads

        def one(seed: int) -> dict[str, Any]:
            search = dspy.BootstrapFewShotWithRandomSearch.__new__(dspy.BootstrapFewShotWithRandomSearch)
            search.__dict__.update(self.__dict__)
            search.num_threads = own or max(2, -(-slots // width))
            best = search.compile(student, restrict=[seed], **options)
            found: dict[str, Any] = best.candidate_programs[0]
            del best.candidate_programs
            return found

        candidates: list[dict[str, Any]] = []
        with ThreadPoolExecutor(width, thread_name_prefix="search") as threads:
            runs = [threads.submit(contextvars.copy_context().run, one, seed) for seed in seeds]
            try:
                for run in runs:
                    candidates.append(run.result())
                    if self.stop_at_score is not None and candidates[-1]["score"] >= self.stop_at_score:
                        break
            finally:
                threads.shutdown(wait=False, cancel_futures=True)
        best = max(candidates, key=lambda candidate: candidate["score"])["program"]  # ties go to the first
        best.candidate_programs = sorted(candidates, key=lambda candidate: candidate["score"], reverse=True)
        return best


def _recording_metric(metric: Any, done: dict[int, tuple[Any, Any, Any]]) -> Any:
    """Wrap a metric to record each outcome in `done`, keyed by the example's identity."""

    def measured(example: Any, prediction: Any, *rest: Any) -> Any:
        score = metric(example, prediction, *rest)
        if not has_failure():
            done[id(example)] = example, prediction, score
        return score

    name = getattr(metric, "__name__", type(metric).__name__)
    functools.update_wrapper(measured, metric, assigned=("__module__", "__doc__"), updated=())
    measured.__name__ = measured.__qualname__ = name
    return measured
