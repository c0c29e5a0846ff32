"""Runs a script's own module, metric and models for the search, on threads of that script.

The search sees each example as a row of JSON values with a number, and each prediction as the key of its trace. So
examples, demos and traces keep their real objects, whatever their types.
"""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import inspect
import math
import random
import re
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from typing import Any

import dspy
from msgspec.structs import replace

from meshnode import usage
from meshnode.account import Account
from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import paying_user, run_user
from meshnode.core.text.json_text import from_json, to_json
from meshnode.core.text.money import dollars
from meshnode.errors import BudgetUsedUp, InvalidInput
from meshnode.evaluation.metrics.results import measure
from meshnode.evaluation.results import Spent
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.integrations.dspy.compact_predictor import fixed_formats, format_warnings, set_format
from meshnode.integrations.dspy.demos import demos_of, hide_example, steps_of
from meshnode.integrations.dspy.label_types import choices_of, floats_of
from meshnode.integrations.dspy.nearest import WithNearestDemos
from meshnode.integrations.dspy.recording import MetricsUsageTracker
from meshnode.integrations.dspy.search_arguments import ScriptTeacher
from meshnode.integrations.dspy.structure import named_predictors, unlisted_warnings
from meshnode.integrations.dspy.wide_gepa import propose_whole
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.metering import refuse_uncovered, require_metering, why_unpriced
from meshnode.integrations.dspy_patches.requests import OBSERVER_SETTING
from meshnode.models.limits.prices import cost_of
from meshnode.optimization.demo_kinds import LARGER
from meshnode.optimization.demos.round_spec import BOOTSTRAP
from meshnode.optimization.in_process import LABELED_STEPS
from meshnode.optimization.reflective import WIDTH
from meshnode.optimization.reflective.reflection_tasks import CUT_OFF, Reflection
from meshnode.optimization.search_space import State, digest
from meshnode.optimization.teacher_demos import Steps, labeled_step
from meshnode.programs.adapters import Predictor
from meshnode.programs.nearest_demos import fixed_demos, retrieval_in
from meshnode.programs.prompt_format import PROMPT
from meshnode.programs.state_validation import MODEL
from meshnode.programs.tasks.observation import TaskObserver, TaskOptions, fact
from meshnode.programs.tasks.result import Observed

ROW, TRACE = "mesh.row", "mesh.trace"
MAX_CHARACTERS = 2000  # of a string in a row; a hash stands for the rest
MAX_COPIES = 64
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")  # differs in each process


class ScriptProgram:
    """An `InProcessProgram` for a DSPy module. It runs in the DSPy context in which it was created; `close` it.

    models: the candidates' LMs by name. budget_usd: no task starts if this much is spent, or may be by running ones.
    teacher: makes the demos, in place of the module.
    """

    def __init__(
        self,
        student: Any,
        metric: Callable[..., Any],
        slots: int,
        *,
        models: Mapping[str, Any] = {},
        reflection_lm: Any = None,
        budget_usd: float | None = None,
        teacher: ScriptTeacher | None = None,
    ) -> None:
        if budget_usd is not None:
            own = [one.lm or dspy.settings.lm for one in named_predictors(student).values()]
            lms = [*(models.values() or own), reflection_lm, teacher and teacher.settings.get("lm")]
            require_metering(lms, why_unpriced)
        self.slots = slots
        self.inputs: list[str] = []
        self.demos = [_as_row(demo) for one in named_predictors(student).values() for demo in one.demos]
        fixed = fixed_formats(student)
        self.predictors = [
            replace(_described(name, one.signature), why_not_compact=fixed.get(name, ""))
            for name, one in student.named_predictors()
        ]
        self.unpriced = [name for name, lm in models.items() if cost_of(usage.Use(lm.model, 1)) is None]
        self._student, self._metric, self._models, self._reflection_lm = student, metric, models, reflection_lm
        self._arguments = next((count for count in (2, 3, 5) if _takes(metric, count)), 0)
        if not self._arguments:
            raise InvalidInput("the metric must be a function of (example, prediction, trace=None)")
        self._budget_usd = budget_usd
        self._teacher = teacher
        self._examples: list[Any] = []
        self._numbers: dict[bytes, int] = {}
        self._runs: dict[int, dict[str, Any]] = {}  # by trace key, in the format of DSPy's trajectories
        self._running_copy = lru_cache(MAX_COPIES)(self._copy_to_run)
        self._spent: Spent | None = None
        self._spending = threading.Condition()  # guards `_spent` and the next two
        self._prices: dict[Hashable, float] = {}  # the dollars of the costliest task of each kind
        self._running: list[Hashable] = []  # the kind of each task
        self._context = contextvars.copy_context()
        self._context.run(run_user.set, paying_user())
        self._context.run(refuse_uncovered, student, metric, has_budget=budget_usd is not None)
        self._threads = ThreadPoolExecutor(slots, thread_name_prefix="optimize")
        self._reflections = ThreadPoolExecutor(WIDTH, thread_name_prefix="reflection")

    def rows(self, examples: Iterable[Any], name: str) -> list[dict[str, Any]]:
        """Register examples, and return their rows. Equal examples get one number. Raises InvalidInput."""
        rows = []
        for index, example in enumerate(examples):
            try:
                self.inputs += [field for field in example.inputs() if field not in self.inputs]
            except AttributeError, ValueError:
                raise InvalidInput(f"{name}[{index}] must be a dspy.Example(…).with_inputs(…)") from None
            row = _as_row(example)
            if (number := self._numbers.setdefault(pack(row), len(self._examples))) == len(self._examples):
                self._examples.append(example)
            rows.append({**row, ROW: number})
        return rows

    def build(self, state: State) -> Any:
        """Return a copy of the module in a state."""
        return self._in_state(self._student.deepcopy(), state)

    def _in_state(self, module: Any, state: State) -> Any:
        for name, predictor in module.named_predictors():  # without those of compiled submodules
            if "demos" in state:
                predictor.demos = [one for demo in fixed_demos(state) if (one := self._demo(demo, name)) is not None]
            if name in state.get("instructions", ()):
                predictor.signature = predictor.signature.with_instructions(state["instructions"][name])
        if PROMPT in state:
            set_format(module, state[PROMPT])
        if MODEL in state:
            for predictor in named_predictors(module).values():
                predictor.lm = self._models[state[MODEL]]
        if (retrieval := retrieval_in(state)) is None:
            return module
        examples = [dict(self._labeled(row)) for row in retrieval.examples]
        return WithNearestDemos(module, replace(retrieval, examples=examples))

    def instructions_of(self, state: State) -> dict[str, str]:
        """Return the instructions in a state, by predictor."""
        return {name: one.signature.instructions for name, one in self.build({**state, "demos": []}).named_predictors()}

    def readable(self, example: Mapping[str, Any], prediction: Any) -> tuple[Mapping[str, Any], Any]:
        """Return a row without its number, and the fields of the prediction that a trace key stands for."""
        made = prediction and self._runs[prediction[TRACE]]["prediction"]
        return _as_row(self._examples[example[ROW]]), _as_row(made) if isinstance(made, dspy.Example) else _as_json(
            made
        )

    def steps_of(self, prediction: Mapping[str, Any]) -> Steps:
        """Return each predictor's last call in the run that a trace key stands for, as rows."""
        return {name: _as_row(step) for name, step in demos_of(self._runs[prediction[TRACE]]["steps"]).items()}

    def spent(self) -> Spent | None:
        """Return the usage of the program, the metric and the reflections so far, at list prices."""
        return self._spent

    def close(self) -> None:
        """Drop the tasks that have not started."""
        for threads in (self._threads, self._reflections):
            threads.shutdown(wait=False, cancel_futures=True)

    async def run(self, task: RunTask) -> TaskReply:
        """Run and score one example."""
        return await self._in_thread(self._threads, self._run, task)

    async def reflect(self, task: RunTask) -> TaskReply:
        """Write one instruction with DSPy's proposer."""
        return await self._in_thread(self._reflections, self._reflect, task)

    def reflection_task(self, reflection: Reflection) -> tuple[State, Mapping[str, Any]]:
        """Return the state and the example of a reflection's task."""
        return {}, {
            "predictor": reflection.predictor,
            "runs": [row.prediction[TRACE] for row in reflection.rows if row.prediction],
            "errors": [
                f"{row.error.type}: {row.error.message}" for row in reflection.rows if row.error and not row.prediction
            ],
            "instructions": reflection.instructions,
        }

    async def _in_thread(self, threads: ThreadPoolExecutor, work: Callable[..., TaskReply], task: RunTask) -> TaskReply:
        kind = work, task.state, task.options and task.options.model

        def metered() -> TaskReply:
            if not self._begin(kind):
                error = BudgetUsedUp(f"the budget of {dollars(self._budget_usd or 0.0)} is used up", run_id=task.run_id)
                return TaskReply(error=TaskError.from_exception(error))
            usage.counted_also.set(tally := usage.Tally())
            reply = TaskReply()
            try:
                with dspy.context(usage_tracker=MetricsUsageTracker()):
                    reply = work(task, tally)
            finally:
                self._end(kind, [*(reply.account.uses if reply.account else ()), *tally.take()])
            return reply

        reply = await asyncio.wrap_future(threads.submit(self._context.copy().run, metered))
        return self._ranked(reply, task) if self.unpriced and task.options and task.options.model else reply

    def _begin(self, kind: Hashable) -> bool:
        """Wait while the running tasks may use up the budget. Return False if it is used up."""
        with self._spending:
            while self._budget_usd is not None:
                if (left := self._budget_usd - (self._spent.usd if self._spent else 0.0)) <= 0:
                    return False
                unknown_usd = (1 + LARGER) * max(self._prices.values(), default=math.inf)  # with the most demos
                if sum(self._prices.get(one, unknown_usd) for one in self._running) < left:
                    break
                self._spending.wait()
            self._running.append(kind)
        return True

    def _end(self, kind: Hashable, uses: Sequence[usage.Use]) -> None:
        with self._spending:
            self._running.remove(kind)
            self._spending.notify_all()
            costs = [cost_of(use) for use in uses]
            self._prices[kind] = max(self._prices.get(kind, 0.0), sum(filter(None, costs)))
            for use, usd in zip(uses, costs, strict=True):
                before = self._spent or Spent(0.0, 0, 0, 0)
                self._spent = Spent(
                    before.usd + (usd or 0.0),
                    before.calls + use.answered,
                    before.prompt_tokens + use.prompt_tokens,
                    before.completion_tokens + use.completion_tokens,
                    before.unpriced_calls + (use.answered if usd is None else 0),
                )

    def _ranked(self, reply: TaskReply, task: RunTask) -> TaskReply:
        """Give a row a nominal cost that puts the models in their listed order, since their prices are unknown."""
        assert task.options is not None
        uses = reply.account.uses if reply.account else []
        tokens = sum(use.prompt_tokens + use.completion_tokens for use in uses)
        money = (1000 + min(tokens, 9000)) * 30 ** list(self._models).index(task.options.model)
        return replace(reply, account=Account([usage.Use(task.options.model, 1, priced=1, money=money)]))

    def _run(self, task: RunTask, tally: usage.Tally) -> TaskReply:
        options, number, started = task.options or TaskOptions(), unpack(task.example)[ROW], time.perf_counter()
        state = _state_of(task.state, options.model)
        key = int(digest({**state, ROW: number, "traced": options.traced})[:12], 16)
        example, trace = self._examples[number], list[Any]()
        shown = to_json(self._teacher_state(state, number)) if BOOTSTRAP in state else task.state
        metric = partial(self._scored, trace if BOOTSTRAP in state else None)
        observer = TaskObserver(TaskOptions(cache=options.cache))
        judge = TaskObserver(TaskOptions())
        reply = TaskReply(observed=Observed((fact("models", options.model, {}),)), is_paid=True)
        try:
            if BOOTSTRAP in state and self._teacher is not None:
                module, settings = self._teacher_to_run(self._teacher, state, example, uses_cache=options.cache)
            else:
                module, settings = self._running_copy(shown, options.model, options.cache)
            if isinstance(module, WithNearestDemos):
                module = module.for_call(**example.inputs())
            listed = named_predictors(module).values() if state.get("demos") or BOOTSTRAP in state else None
            with dspy.context(**{**settings, "trace": trace, OBSERVER_SETTING: observer}):
                prediction = module(**example.inputs())
            reply = replace(reply, prediction=pack({TRACE: key}), account=Account(tally.take()))  # without a judge
            reply = replace(reply, observed=Observed((fact("models", options.model, {}),), cached=observer.cached > 0))
            unlisted = [] if listed is None else unlisted_warnings(module, listed, trace)
            reply = replace(reply, warnings=(*unlisted, *format_warnings(trace)))
            run = self._runs[key] = {"example": example, "prediction": prediction, "score": 0.0}
            run["steps"] = steps_of(module, trace)
            run["trace"] = trace if options.traced else []  # it holds the copy of the module
            judge.start_scoring()
            with dspy.context(**{OBSERVER_SETTING: judge}):
                score, details = measure({"metric": metric}, example, prediction)
            run |= {"score": score, "feedback": details.feedback if details else ""}
            reply = replace(reply, score=score, scores=details)
        except Exception as error:  # whatever the program or the metric raises is the row's outcome
            reply = replace(reply, error=TaskError.from_exception(error))
        return replace(judge.with_failure(observer.with_failure(reply)), seconds=time.perf_counter() - started)

    def _copy_to_run(self, state: bytes | None, model: str, uses_cache: bool) -> tuple[Any, dict[str, Any]]:
        """Return the module and the settings for a state's tasks, which share them as those of `dspy.Evaluate` do."""
        return _ready(self.build(_state_of(state, model)), {}, uses_cache=uses_cache)

    def _teacher_to_run(
        self, teacher: ScriptTeacher, state: State, example: Any, *, uses_cache: bool
    ) -> tuple[Any, dict[str, Any]]:
        """Return the module and the settings with which the user's teacher runs on an example."""
        module = teacher.module.deepcopy()
        if not teacher.keeps_demos:
            module = self._in_state(module, {"demos": fixed_demos(state)})
        hide_example(module, _as_row(example.inputs()), _as_row)
        strongest = {"lm": self._models[state[MODEL]]} if MODEL in state else {}
        return _ready(module, {**strongest, **teacher.settings}, uses_cache=uses_cache)

    def _teacher_state(self, state: State, number: int) -> State:
        """Return a teacher's state without the demos from which it could copy this example's answer."""
        if not fixed_demos(state):
            return state
        row = _as_row(self._examples[number].inputs())
        return {**state, "demos": [demo for demo in state["demos"] if not row.items() <= demo.items()]}

    def _scored(self, trace: list[Any] | None, example: Any, prediction: Any) -> Any:
        """Apply the metric. As in DSPy, only a teacher's runs are judged with their trace."""
        count = 3 if trace is not None and _takes(self._metric, 3) else self._arguments
        return self._metric(*(example, prediction, trace, None, None)[:count])

    def _demo(self, demo: Mapping[str, Any], predictor: str) -> Any:
        """Return a labeled example, or a teacher's last call of this predictor, if it made one."""
        if TRACE not in demo:
            return self._labeled(demo)
        fields = demos_of(self._runs[demo[TRACE]]["steps"]).get(predictor)
        if fields is None:
            return None
        if predictor in demo.get(LABELED_STEPS, ()):
            outputs = next(one.outputs for one in self.predictors if one.name == predictor)
            fields = labeled_step(fields, dict(self._examples[demo[ROW]]), outputs)
        return dspy.Example({"augmented": True, **fields})

    def _labeled(self, row: Mapping[str, Any]) -> Any:
        """Return the example of a row, with only the fields that the row still has."""
        example = self._examples[row[ROW]]
        unread = [name for name in dict(example) if name not in row]
        return example.without(*unread) if unread else example

    def _reflect(self, task: RunTask, tally: usage.Tally) -> TaskReply:
        wanted = unpack(task.example)
        name, runs = wanted["predictor"], [self._runs[key] for key in wanted["runs"]]
        candidate, records = {name: wanted["instructions"]}, []
        try:
            [adapter] = hooks.use(table.GEPA_ADAPTER)
            for run in runs:
                if any(step[0] == name for step in run["steps"]):
                    feedback, rng = {name: partial(self._feedback, name, run)}, random.Random(wanted["runs"][0])
                    dspys = adapter(self._student, self._metric, feedback, rng=rng)
                    records += dspys.make_reflective_dataset(candidate, _Batch([run]), [name])[name]
            records += [
                {"Inputs": {}, "Generated Outputs": "None.", "Feedback": f"The program failed with {error}"}
                for error in wanted["errors"]
            ]
            propose = adapter(self._student, self._metric, {}, reflection_lm=self._reflection_lm).propose_new_texts
            texts = propose_whole(propose, candidate, {name: records}, [name]) if records else candidate
        except Exception as error:
            return TaskReply(error=TaskError.from_exception(error))
        if name not in texts:
            return TaskReply(error=TaskError("CutOff", CUT_OFF, code="CutOff"))
        return TaskReply(pack({"output": f"```\n{texts[name]}\n```"}), account=Account(tally.take()), is_paid=True)

    def _feedback(self, name: str, run: Mapping[str, Any], **call: Any) -> dict[str, Any]:
        """Return the metric's feedback on a predictor's call, or else the score and the labels."""
        example, feedback = run["example"], run.get("feedback")
        if _takes(self._metric, 5):
            predictor = next(one for one, inputs, _ in run["trace"] if inputs is call["predictor_inputs"])
            about = run["trace"], name, [(predictor, call["predictor_inputs"], call["predictor_output"])]
            feedback = getattr(self._metric(example, run["prediction"], *about), "feedback", None) or feedback
        expected = f" The expected outputs are {labels}." if (labels := example.labels().toDict()) else ""
        return {"score": run["score"], "feedback": feedback or f"The program scored {run['score']:g}.{expected}"}


class _Batch:
    """The part of GEPA's `EvaluationBatch` from which DSPy makes its records."""

    def __init__(self, trajectories: Sequence[Mapping[str, Any]]) -> None:
        self.trajectories = trajectories


def _ready(module: Any, settings: Mapping[str, Any], *, uses_cache: bool) -> tuple[Any, dict[str, Any]]:
    """Return a module and its settings with the default LM. Without the cache, their LMs are replaced by copies."""
    lm = settings.get("lm", dspy.settings.lm)
    if not uses_cache:
        lm = lm and lm.copy(cache=False)
        for predictor in named_predictors(module).values():
            predictor.lm = predictor.lm and predictor.lm.copy(cache=False)
    return module, {**settings, "lm": lm}


def _described(name: str, signature: Any) -> Predictor:
    inputs = [*signature.input_fields]
    outputs = [*signature.output_fields]
    return Predictor(name, inputs, outputs, "", 0, choices=choices_of(signature), floats=floats_of(signature))


def _state_of(state: bytes | None, model: str) -> dict[str, Any]:
    return {**from_json(state or b"{}"), **({MODEL: model} if model else {})}


def _takes(metric: Callable[..., Any], count: int) -> bool:
    try:
        inspect.signature(metric).bind(*[None] * count)
    except TypeError, ValueError:
        return False
    return True


def _as_row(example: Any) -> dict[str, Any]:
    return {name: _as_json(value) for name, value in dict(example).items()}


def _as_json(value: Any) -> Any:
    """Return a short JSON value that is equal for equal values, also in another process."""
    if isinstance(value, set | frozenset):
        return sorted(map(_as_json, value), key=repr)
    found: Any = from_json(to_json(value, _contents))
    if len(text := found if isinstance(found, str) else to_json(found).decode()) <= MAX_CHARACTERS:
        return found
    return f"{text[:MAX_CHARACTERS]} {hashlib.sha256(text.encode(errors='replace')).hexdigest()}"


def _contents(value: Any) -> Any:
    for method in ("toDict", "tolist", "tobytes"):  # DSPy's examples, arrays, PIL's images
        if callable(convert := getattr(value, method, None)):
            return convert()
    fields = {name: one for name, one in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    return fields if fields and not callable(value) else _ADDRESS.sub("", repr(value))
