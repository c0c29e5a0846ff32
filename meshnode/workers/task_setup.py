"""Prepares a task's inputs, variables and metrics in a worker, and builds its reply."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import Any, TypeAlias

import msgspec

from meshnode.account import AccountRecorder, recorded_steps, start_scoring
from meshnode.core.run_warnings import RunWarnings, active_warnings
from meshnode.core.serialization import unpack
from meshnode.errors import InvalidInput, MeshError
from meshnode.programs import script_state
from meshnode.programs.app import App
from meshnode.programs.isolation.random_generators import copied_generators, has_drawn
from meshnode.programs.metric_labels import Inspection, LabelReport, Labels, labels_error, labels_of
from meshnode.programs.tasks.inputs import case_tolerant
from meshnode.programs.tasks.observation import (
    AS_DEMOS,
    LABEL_REPORT,
    ObservedVariables,
    TaskObserver,
    current_observer,
)
from meshnode.programs.tasks.result import BatchScore, Observed, Scores, TaskError, TaskReply, TypedPrediction
from meshnode.recovery import Reason
from meshnode.state.variable_declarations import guarded
from meshnode.workers.program_builder import Program, Programs, build
from meshnode.workers.protocol import FILES_VARIABLE, Task

#: The first metric's score, and the details if there are any.
Scored: TypeAlias = tuple[float | None, Scores | None]
#: Scores a prediction; raises what the user's metric raises.
Metric: TypeAlias = Callable[[Any], Scored]

UNSCORED: Scored = None, None
BATCH_S = 0.25  # after this long, the rest of a batch is left to other tasks


def ready_program(app: App, programs: Programs, task: Task) -> Program | None:
    """Return the task's program, or None if it needs building. For a stored prediction, it returns that prediction."""
    if task.options is not None and task.options.finds_budget_gaps:
        return Program(task.program, partial(_inspect, app, programs, task))
    if task.options is not None and (packed := task.options.prediction) is not None:
        return Program(task.program, lambda _inputs: programs.typing_of(task.program)(unpack(packed)))
    return None if task.options is not None and task.options.rebuild else programs.built(task.program, task.state)


def compare_with_script(app: App, programs: Programs, subject: str, wanted: script_state.Snapshot) -> str:
    """Return the `script_state.difference` of a subject. Blocks."""
    kind, _, name = subject.partition(" ")
    if kind == "program" and script_state.difference(app, subject, wanted):
        with suppress(MeshError):
            programs.build(name, None)  # the builder may set globals, and the script may have called it
    return script_state.difference(app, subject, wanted)


def _inspect(app: App, programs: Programs, task: Task, inputs: Mapping[str, Any]) -> dict[str, Any]:
    if AS_DEMOS in inputs:
        served: Any = programs.build(task.program, None).function
        return {AS_DEMOS: served.as_demos(inputs[AS_DEMOS])}
    if LABEL_REPORT in inputs:
        served = programs.build(task.program, task.state).function
        if not hasattr(served, "label_problems"):
            return {"app_metrics": list(app.metrics)}
        options = _label_options(app.metrics, task)
        report = LabelReport(options, served.outputs_without_text_form(), served.has_typed_outputs())
        for packed in inputs[LABEL_REPORT]:
            difference, validation_errors = served.label_problems(*unpack(packed))
            report.difference = report.difference or difference
            report.validation_errors = validation_errors | report.validation_errors
        return dict(msgspec.to_builtins(Inspection(report, list(app.metrics), served.find_outputs())))
    return programs.describe(task.program, task.state, "with_reflection_prompt" in inputs, inputs.get("metrics", ()))


def _label_options(metrics: Mapping[str, Any], task: Task) -> dict[str, Labels | None]:
    """Return the option `labels` of each metric that is the user's."""
    from meshnode.evaluation.metrics.arguments import is_users

    default = None if task.options is None else task.options.labels
    return {name: labels_of(metric) or default for name, metric in metrics.items() if is_users(metric)}


def build_program(app: App, programs: Programs, task: Task) -> Program:
    """Build the task's program. Raises UnknownMethod, AppError, InvalidInput."""
    if task.options is not None and task.options.rebuild:
        build(app, task.program, task.state)  # only a check: calls keep their one instance for each worker
    return programs.build(task.program, task.state)


def prepare(app: App, task: Task, program: Program) -> tuple[Any, Metric | None, bool]:
    """Return the inputs, the metric, and whether the metric may run on the loop. Raises InvalidInput, UnknownMethod."""
    if task.metric is not None:  # before the inputs, so that a task without any can check the metric
        from meshnode.evaluation import metrics
        from meshnode.evaluation.metrics import results as metric_results
        from meshnode.evaluation.metrics import step_feedback

        functions = metric_results.resolve(
            [task.metric, *(task.options.metrics if task.options else ())], metrics.of_app(app)
        )
    options = task.options
    if task.snapshots:
        wanted, used = unpack(task.snapshots), (task.metric, *(options.metrics if options else ()))
        for subject in (script_state.SETTINGS, f"program {task.program}", *(f"metric {name}" for name in used)):
            script_state.require_same(app, subject, wanted.get(subject))
    if options is not None and options.is_probe and options.prediction is None and not app.is_repeatable(task.program):
        raise InvalidInput(f"program {task.program!r} is not repeatable", reason=Reason.NOT_REPEATABLE)
    inputs = unpack(task.inputs)
    if not isinstance(inputs, Mapping):
        kind = type(inputs).__name__
        raise InvalidInput(
            f"program {task.program!r}: inputs must be a mapping by name, not a {kind}", reason=Reason.BAD_INPUTS
        )
    inputs = case_tolerant(inputs) if type(inputs) is dict else inputs
    if task.metric is None:
        return inputs, None, True
    # Unpack again, because the program may mutate its inputs.
    example = unpack(task.example if task.example is not None else task.inputs)
    served: Any = program.function
    if hasattr(served, "label_problems") and served.has_typed_outputs():
        names = [name for name, labels in _label_options(functions, task).items() if labels is None]
        if names and (difference := served.label_problems(example, options.original if options else None)[0]):
            raise labels_error(difference, names[0])

    def score(prediction: Any) -> Scored:
        if (observer := current_observer.get()) is not None:
            observer.start_scoring()
        start_scoring()
        scored = metric_results.measure(functions, example, prediction, of_app=True)
        if options is not None and options.traced:
            step_feedback.add_step_feedback(functions, example, prediction, recorded_steps())
        return scored

    return inputs, score, all(any(one is quick for quick in metrics.IMMEDIATE) for one in functions.values())


def score_batch(app: App, programs: Programs, task: Task) -> tuple[BatchScore | None, ...]:
    """Score a task's further predictions; see `TaskReply.batch`."""
    if task.options is None or not task.options.batch or task.metric is None:
        return ()
    from meshnode.evaluation import metrics
    from meshnode.evaluation.metrics.results import measure, resolve

    functions = resolve([task.metric, *task.options.metrics], metrics.of_app(app))
    with_types = programs.typing_of(task.program)
    results: list[BatchScore | None] = []
    until = time.perf_counter() + min(BATCH_S, task.timeout_s / 2)
    for example, prediction in task.options.batch:
        if (started := time.perf_counter()) > until:
            break
        try:
            score, details = measure(functions, unpack(example), with_types(unpack(prediction)))
        except Exception:
            results.append(None)
            continue
        has_failed = details is not None and details.errors
        results.append(None if has_failed else BatchScore(score, details, time.perf_counter() - started))
    return tuple(results)


def task_variables(app: App, task: Task, program: Program, shared: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the variables that a task sees. Precedence: program state, then the task's, then the shared ones."""
    variables = shared
    if task.options is not None and task.options.is_pinned:
        variables = MappingProxyType({name: variable.initial for name, variable in app.variables.items()})
    if task.variables is not None:
        variables = MappingProxyType({**variables, **unpack(task.variables)})
    if program.variables:
        variables = MappingProxyType({**variables, **program.variables})
    observer = current_observer.get()
    return guarded(variables) if observer is None else ObservedVariables(guarded(variables), observer)


class TaskRecorder:
    """Times and observes the task that runs in the current context."""

    def __init__(self, task: Task, worker: str, program: Program | None = None) -> None:
        self._task = task
        self._objects = b""
        self._predicted_at = 0.0
        self._program = program
        self._generators: list[tuple[Any, Any]] = []
        copied_generators.set(self._generators)
        self._worker = worker
        self._account = AccountRecorder() if task.accounted else None
        self._observer = None if task.options is None else TaskObserver(task.options)
        current_observer.set(self._observer)
        self._warnings = RunWarnings()
        active_warnings.set(self._warnings)
        self._started = time.perf_counter()

    def note_prediction(self, prediction: Any) -> None:
        """Add a prediction's time to the reply, and its typed objects if the caller's metric needs them."""
        self._predicted_at = time.time()
        options = self._task.options
        if options is not None and options.returns_objects and isinstance(prediction, TypedPrediction):
            self._objects = prediction.packed_objects(unpack(self._task.inputs))

    def reply(
        self, prediction: bytes, scored: Scored, error: TaskError | None, batch: tuple[BatchScore | None, ...] = ()
    ) -> TaskReply:
        """Build the task's reply."""
        seconds, observed = time.perf_counter() - self._started, None
        if (observer := self._observer) is not None:
            files = os.environ.get(FILES_VARIABLE, "")
            observed = Observed(tuple(observer.facts), observer.truncated > 0, files, observer.cached > 0)
        account = None if self._account is None else self._account.result()
        reply = TaskReply(
            prediction,
            scored[0],
            error,
            seconds,
            self._worker,
            account=account,
            scores=scored[1],
            observed=observed,
            warnings=(*self._warnings, *self._differences()),
            batch=batch,
            objects=self._objects,
            predicted_at=self._predicted_at,
        )
        return reply if observer is None else observer.with_failure(reply)

    def _differences(self) -> Iterator[str]:
        """Yield the ways in which the run differed from the same code in one Python process."""
        if (program := self._program) is None:
            return
        if program.module_state is not None and (name := program.module_state.changed()):
            yield (
                f"{program.name!r} changes the module-level variable `{name}`, of which each worker has its own copy; "
                "unless it is only a cache, results may be wrong: run the script as a job, with `meshnode submit`"
            )
        if program.keeps != "caller" and has_drawn(self._generators):
            yield (
                f"{program.name!r} draws from a random generator that each call copies as it was built, so every call "
                "draws the same numbers; create the generator in the call, and seed it from the inputs"
            )
