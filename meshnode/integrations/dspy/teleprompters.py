"""The optimizers of `meshnode.dspy`, which need no app and no node."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any, Literal

import dspy
from dspy.teleprompt import Teleprompter
from msgspec.structs import asdict, replace

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import RunWarnings, active_warnings
from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput, MeshError
from meshnode.evaluation.options import refuse_budget
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.integrations.dspy import internals
from meshnode.integrations.dspy.nearest import WithNearestDemos
from meshnode.integrations.dspy.proxy import slots_of
from meshnode.integrations.dspy.report import OMITS_MODEL, Report, attach, loading_advice
from meshnode.integrations.dspy.script_program import ScriptProgram
from meshnode.integrations.dspy.search_arguments import candidates_of, mix_of, refuse_others, teacher_of
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.integrations.dspy.wide_gepa import MeshGEPA
from meshnode.jobs.sizes import job_sizes
from meshnode.optimization.in_process import lone_mesh
from meshnode.optimization.optimizer import run_optimization
from meshnode.optimization.options import MAX_TRIALS, PortableOptions
from meshnode.optimization.pipeline.split import unseen_part
from meshnode.optimization.pipeline.split_by_inputs import find_inputs
from meshnode.optimization.pipeline.test import is_worse, measure
from meshnode.optimization.reflective import width_for_threads
from meshnode.optimization.request import InProcessRequest, optimization_request
from meshnode.optimization.results import OptimizationResult, summary
from meshnode.optimization.state_precheck import no_predictors
from meshnode.optimization.teaching import Teaching
from meshnode.programs.prompt_format import PROMPT
from meshnode.programs.state_validation import MODEL
from meshnode.programs.tasks.run_context import run_context

log = get_logger("meshnode.dspy")


TASK_TIMEOUT_S = 86_400.0  # a thread cannot be stopped; the LMs have their own timeouts


class Optimize(Teleprompter):
    """Searches a module's demos, instructions and model, and tests the result on examples that it has not seen.

    The arguments from `teacher_settings` on are as in `dspy.BootstrapFewShotWithRandomSearch`.

    Args:
        metric: a DSPy metric of any scale; higher is better. With the five arguments of `dspy.GEPA`, its feedback is
            used.
        lms: the models to choose among. If one has no list price, list the cheapest first.
        target: a score, such as 85. The result is then the cheapest program that reaches it, or else the best one.
        reflection_lm: writes instructions with GEPA. Without it, only demos and models vary.
        budget_usd: the most to spend, roughly and at list prices. If it does not cover all examples, a sample is
            scored. In a job, that also holds for what is left of the job's budget.
        max_trials: the number of candidates, including the base.
        max_demos: for each predictor; 0 for none. By default 8, and one set of up to 32 is tried too. "auto" chooses
            their number, from 0 to 64, instead of searching among sets.
        retrieve: also try showing each input its nearest examples. If that wins, the result wraps the module, which is
            its attribute `program`, and its file is read by `meshnode.dspy.load`.
        num_threads: by default DSPy's, or the mesh's slots for a program from `mesh.remote`.
        teacher_settings: the `dspy.context` of the runs that become demos, such as `dict(lm=big)`.
        metric_threshold: the score from which a run becomes a demo; by default, one near the best.
        max_bootstrapped_demos: the most runs in a prompt. It replaces `max_demos`, as the next one does.
        max_labeled_demos: the size to which labeled examples fill the prompt.
        num_candidate_programs: replaces `max_trials`.
        **options: `prompt`, `seed` and `test_share`; see [the reference](../search-options.md). The other arguments of
            DSPy's search are refused with a remedy.

    Raises:
        InvalidInput: an argument is invalid or unsupported, or two of them conflict.

    Examples:
        >>> from meshnode.dspy import Optimize
        >>> train = [dspy.Example(row).with_inputs("ticket") for row in meshnode.read_examples("support.csv")]
        >>> optimizer = Optimize(dspy.evaluate.answer_exact_match, max_demos="auto")
        >>> with meshnode.connect(), dspy.context(lm=dspy.LM("mesh/gpt-4o-mini")):
        ...     best = optimizer.compile(dspy.Predict("ticket -> answer"), trainset=train)
        >>> best.report.is_base
        False
        >>> best.save("tuned.json")
    """

    def __init__(
        self,
        metric: Callable[..., Any],
        *,
        lms: Sequence[Any] = (),
        target: float | None = None,
        reflection_lm: Any = None,
        budget_usd: float | None = None,
        max_trials: int = MAX_TRIALS,
        max_demos: int | Literal["auto"] | None = None,
        retrieve: bool = False,
        num_threads: int | None = None,
        teacher_settings: Mapping[str, Any] | None = None,
        metric_threshold: float | None = None,
        max_bootstrapped_demos: int | None = None,
        max_labeled_demos: int | None = None,
        num_candidate_programs: int | None = None,
        **options: Any,
    ) -> None:
        self.options = {name: options.pop(name) for name in PortableOptions.__annotations__ if name in options}
        refuse_budget("Optimize", options)
        refuse_others("Optimize", options)
        self.teacher_settings = teacher_settings
        self.metric_threshold = metric_threshold
        self._mix = mix_of(max_bootstrapped_demos, max_labeled_demos)
        if self._mix is not None:
            if max_demos is not None or retrieve:
                raise InvalidInput(
                    "max_bootstrapped_demos and max_labeled_demos exclude max_demos and retrieve; leave out one pair"
                )
            max_demos = self._mix.size
        candidates = candidates_of(num_candidate_programs)
        if candidates is not None:
            if max_trials != MAX_TRIALS:
                raise InvalidInput("num_candidate_programs and max_trials both limit the candidates; give only one")
            max_trials = candidates + 1  # the teacher's
        lms = [lms] if isinstance(lms, dspy.BaseLM | str) else list(lms or ())
        if not all(isinstance(lm, dspy.BaseLM) for lm in [*lms, *filter(None, [reflection_lm])]):
            raise InvalidInput("lms and reflection_lm take models, such as dspy.LM('openai/gpt-4o-mini')")
        if num_threads is not None and (not isinstance(num_threads, int) or num_threads < 1):
            raise InvalidInput(f"num_threads is {num_threads!r}; give an integer of 1 or more")
        self.metric, self.lms, self.target, self.reflection_lm = metric, lms, target, reflection_lm
        self.budget_usd, self.max_trials, self.max_demos = budget_usd, max_trials, max_demos
        self.num_threads, self.retrieve = num_threads, retrieve

    def compile(
        self,
        student: Any,
        *,
        trainset: Iterable[Any],
        valset: Iterable[Any] | None = None,
        testset: Iterable[Any] | None = None,
        teacher: Any = None,
        **unsupported: Any,
    ) -> Any:
        """Return a copy of `student` in its best state, with a `Report` in `report`. A clearly better base wins.

        Args:
            student: a DSPy module. If it has its own attribute `report`, the report is in `mesh_report`.
            trainset: for demos and reflections.
            valset: scores the candidates; by default, half of `trainset`.
            testset: by default, a quarter of `valset` or `trainset`, if that makes 10 examples.
            teacher: a program with the same predictors, whose runs become the demos. It keeps its own demos and models.
            **unsupported: the other arguments of DSPy's search, which are refused with a remedy.

        Raises:
            InvalidInput: an argument or the data is invalid.
            MeshError: no example succeeded, or an outage did not end.
        """
        refuse_others("compile", unsupported)
        if isinstance(student, dspy.Module) and not named_predictors(student):
            raise InvalidInput(no_predictors(type(student).__name__))
        if not isinstance(student, dspy.Module) or not student.predictors():
            raise InvalidInput("the program must be a dspy.Module with a predictor that is not compiled yet")
        if isinstance(student, WithNearestDemos):
            raise InvalidInput("this program retrieves its demos; optimize its attribute `program` with retrieve=True")
        models: dict[str, Any] = {}
        for number, lm in enumerate(self.lms, 1):
            models[f"{lm.model} ({number})" if lm.model in models else lm.model] = lm
        threads = self.num_threads or slots_of(student) or dspy.settings.num_threads
        options: dict[str, Any] = {"models": models, "reflection_lm": self.reflection_lm, "budget_usd": self.budget_usd}
        options["teacher"] = teacher_of(student, teacher, self.teacher_settings, self._mix)
        teaching = None
        if any(one is not None for one in (options["teacher"], self._mix, self.metric_threshold)):
            teaching = Teaching(mix=self._mix)
        warnings = RunWarnings(log.warning, active_warnings.get())
        with closing(ScriptProgram(student, self.metric, threads, **options)) as program:
            if program.unpriced and len(models) > 1:
                warnings.add(f"{program.unpriced[0]} has no list price, so lms are taken to be listed cheapest first")
            own = student.predictors()[0].lm or dspy.settings.lm
            base = next(({MODEL: name} for name, lm in models.items() if lm is own), {})
            given = {"base": base, "models": list(models), "teacher": teaching}
            found = self._search(program, type(student).__name__, given, trainset, valset, testset)
            kept_base = is_worse(found.held_out, meets_target=found.meets_target)
            chosen = found.trials[0 if kept_base else found.best]
            best = program.build(chosen.candidate.state)
        internals.mark_compiled(best)
        if found.spent is not None and found.spent.unpriced_calls and self.budget_usd is not None:
            warnings.add(
                "budget_usd did not count the models without a list price; run the script as a job to limit them"
            )
        loading = loading_advice(best, models.get(chosen.candidate.state.get(MODEL, "")))
        if loading == OMITS_MODEL:
            warnings.add(loading)
        report = Report(
            held_out=found.held_out,
            kept_base=kept_base,
            is_base=chosen.number == 0,
            model=chosen.candidate.state.get(MODEL),
            prompt=chosen.candidate.state.get(PROMPT),
            target=found.target,
            meets_target=found.meets_target,
            usd_per_1000=None if program.unpriced else chosen.usd_per_1000,
            spent_usd=None if found.spent is None or found.spent.unpriced_calls else found.spent.usd,
            kinds={
                kind: replace(one, usd_per_1000=None) if program.unpriced else one for kind, one in found.kinds.items()
            },
            retrieves=isinstance(best, WithNearestDemos),
            loading=loading,
            complete=found.complete,
            warnings=[*found.warnings, *warnings],
            trials=[summary(replace(one, cost_usd=None) if program.unpriced else one) for one in found.trials],
        )
        return attach(best, report, student)

    def _search(
        self,
        program: ScriptProgram,
        name: str,
        given: Mapping[str, Any],
        trainset: Iterable[Any],
        valset: Iterable[Any] | None,
        testset: Iterable[Any] | None,
    ) -> OptimizationResult:
        train = program.rows(trainset, "trainset")
        val = [] if valset is None else program.rows(valset, "valset")
        options: dict[str, Any] = {
            "metric": "metric",
            "strategy": "bootstrap",
            **given,
            "threshold": self.metric_threshold,
            "train": train if val else None,
            "test": None if testset is None else program.rows(testset, "testset"),
            "retrieve": self.retrieve,
            "distributed": False,
            "task_timeout_s": TASK_TIMEOUT_S,
            **{one: getattr(self, one) for one in ("target", "budget_usd", "max_trials", "max_demos")},
            **self.options,
        }
        if self.reflection_lm is not None:
            options |= {
                "strategy": "gepa",
                "options": {"width": width_for_threads(program.slots)},
                "reflection_model": self.reflection_lm.model,
            }
        request = InProcessRequest(**asdict(optimization_request(name, options)), program=program)
        found = _wait_for(run_optimization(lone_mesh(name, program.slots), name, val or train, request, None))
        if all(trial.has_failed for trial in found.trials):
            raise MeshError(f"no example succeeded with any candidate: {found.trials[0].error}")
        return found


class GEPA(MeshGEPA):
    """A `dspy.GEPA` that takes the same arguments, reflects concurrently, and can test its result.

    The further argument `width` is the number of proposals in each step. By default, it follows from the budget, the
    threads and the search's progress.
    """

    def compile(self, student: Any, *, testset: Iterable[Any] | None = None, **options: Any) -> Any:
        """Return the best program, with a `Report` in `report`; see `dspy.GEPA`.

        Args:
            testset: examples for the held-out score, outside the budget. A clearly better base is the result.
        """
        self._mesh_threads = lambda: slots_of(student)
        if testset is None:
            return attach(super().compile(student, **options), Report(held_out=None), student)
        threads = self.num_threads or slots_of(student) or dspy.settings.num_threads
        with closing(ScriptProgram(student, self.metric_fn, threads)) as base:
            examples = list(testset)
            given = base.rows(examples, "testset")
            used = base.rows([*options["trainset"], *(options.get("valset") or ())], "trainset")
            inputs = find_inputs(given, base.inputs, {"demos": base.demos})
            inputs = inputs.with_copies([*given, *used])
            test = unseen_part(given, used, inputs)
            best = super().compile(student, **options)
            before = after = _wait_for(_rows_of(base, test))
        if best.dump_state() != student.dump_state():
            with closing(ScriptProgram(best, self.metric_fn, threads)) as tuned:
                tuned.rows(examples, "testset")  # they get the same numbers
                after = _wait_for(_rows_of(tuned, test))
        found = measure(test, before, after, inputs.group)
        kept_base = is_worse(found)
        if kept_base:
            details, best = getattr(best, "detailed_results", None), student.deepcopy()
            if details is not None:
                best.detailed_results = details
        return attach(best, Report(held_out=found, kept_base=kept_base, is_base=kept_base), student)


async def _rows_of(program: ScriptProgram, examples: Sequence[Any]) -> dict[int, Row]:
    replies = await asyncio.gather(*(program.run(RunTask("", pack(one))) for one in examples))
    return {index: Row(index, one.score or 0.0, error=one.caught or one.error) for index, one in enumerate(replies)}


def _wait_for[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a loop in a new thread, since a notebook's thread has one already. Ctrl-C cancels it."""
    started: Future[asyncio.Task[T]] = Future()

    async def main() -> T:
        with run_context(job_sizes=job_sizes()):
            started.set_result(task := asyncio.create_task(work))
        return await task

    with ThreadPoolExecutor(1, thread_name_prefix="search") as thread:
        result = thread.submit(contextvars.Context().run, asyncio.run, main())
        try:
            return result.result()
        finally:
            if not result.done():
                started.result().get_loop().call_soon_threadsafe(started.result().cancel)
