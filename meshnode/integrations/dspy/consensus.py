"""`mesh.DemoConsensus`: an optimizer that selects demos by consensus.

Each node bootstraps on its slice of the training set, scores its share of the candidate sets, and votes; see
docs/demos.md. The compiled program's `demo_selection` holds the decision and its proof.

The metric must be declared in the app, which the nodes have or a job brings.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any

import dspy
import msgspec
from dspy.teleprompt import Teleprompter

from consensus.selection.choice import Weights
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, warn
from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput, MeshError, RemoteError
from meshnode.evaluation import metrics
from meshnode.evaluation.dataset import as_mapping
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.integrations.dspy.compact_predictor import set_format
from meshnode.integrations.dspy.demos import show
from meshnode.integrations.dspy.internals import mark_compiled
from meshnode.integrations.dspy.proxy import local, program_of
from meshnode.integrations.dspy.search_arguments import (
    DEFAULT_MIX,
    ScriptTeacher,
    candidates_of,
    mix_of,
    refuse_others,
    teacher_of,
    without_unsupported,
)
from meshnode.integrations.dspy.selection_states import USE_OPTIMIZE, SelectionStates
from meshnode.integrations.dspy.structure import classes_of, named_predictors
from meshnode.integrations.dspy_provider import named_run
from meshnode.mesh import Mesh
from meshnode.optimization.demos import RoundProgress, Selection
from meshnode.optimization.demos.estimate import source_count
from meshnode.optimization.demos.select import Demos
from meshnode.optimization.options import DEFAULT_K, RUNS, DemoCount
from meshnode.optimization.pipeline.test import MAX_DEMO_TEST
from meshnode.optimization.teaching import Teaching
from meshnode.programs.app import App
from meshnode.programs.metric_labels import labels_of
from meshnode.programs.tasks.run_context import run_context

log = get_logger("meshnode.dspy")

_MISPLACED = {
    "teacher": "give it teacher_settings=dict(lm=…), or give compile a teacher",
    "base": 'give compile the tuned program, such as mesh.remote("name", "best.json")',
    **dict.fromkeys(("val", "valset", "test", "testset"), "give compile a valset or a testset"),
}


class DemoConsensus(Teleprompter):
    """Compiles a remote program with demos selected by the mesh. `selection` is the latest result.

    metric: an `@app.metric` or its name, or the name of a built-in metric.
    k: the maximum number of demos, or "auto" to choose it.
    weights: see `consensus.selection.choice`; None uses the shared variables.
    deadline_s: the time limit for `compile`, including the local fallback; None allows all runs.
    runs: the maximum number of scoring runs per node; fewer are faster but noisier.
    on_progress: called with each progress update, on the node's thread.
    options: such as `prompt`; see `meshnode.optimization.demos.SelectOptions`.

    These are as in `dspy.BootstrapFewShotWithRandomSearch`, whose other arguments are refused with a remedy.
    teacher_settings: `dict(lm=…)`, the model whose runs become demos. The mesh or `@app.lm` must have it.
    metric_threshold: the score from which a run becomes a demo; by default, any but 0.
    max_bootstrapped_demos: the most runs in a prompt. It replaces `k`.
    max_labeled_demos: the examples that the teacher sees. With `max_bootstrapped_demos`, also the size to which labeled
        examples fill a prompt.
    num_candidate_programs: lowers `runs`, so that the search makes no more scoring runs than DSPy's.
    """

    def __init__(
        self,
        mesh: Mesh,
        demos: Demos,
        app: App | None,
        run: Callable[[Coroutine[Any, Any, Any]], Any],
        *,
        metric: str | Callable[..., Any] | None,
        k: DemoCount = DEFAULT_K,
        metric_threshold: float | None = None,
        max_labeled_demos: int = DEFAULT_MIX.labeled,
        max_bootstrapped_demos: int | None = None,
        teacher_settings: Mapping[str, Any] | None = None,
        num_candidate_programs: int | None = None,
        weights: Weights | None = None,
        deadline_s: float | None = None,
        runs: int = RUNS,
        on_progress: Callable[[RoundProgress], None] | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        self._mesh, self._demos, self._run = mesh, demos, run
        if metric is None:
            raise TypeError("DemoConsensus() needs a metric: an @app.metric, or the name of one")
        own = app.metrics if app is not None else {}
        self._metric_name = metric if isinstance(metric, str) else _name_of(metric, own)
        self._metric = metrics.find(self._metric_name, own)
        self._app = app
        self._mix = None if max_bootstrapped_demos is None else mix_of(max_bootstrapped_demos, max_labeled_demos)
        if self._mix is not None and k != DEFAULT_K:
            raise InvalidInput("max_bootstrapped_demos and k both limit the demos; give only one")
        self._k = k if self._mix is None else self._mix.size
        self._teacher_settings = teacher_settings
        self._candidates = candidates_of(num_candidate_programs)
        self._threshold = metric_threshold
        self._labelled = max_labeled_demos
        self._weights = weights
        self._deadline_s = deadline_s
        self._runs = runs
        self._on_progress = on_progress
        self._options = without_unsupported(options)
        for name, remedy in _MISPLACED.items():
            if name in options:
                raise InvalidInput(f"DemoConsensus has no option {name!r}; {remedy}")
        self.selection: Selection | None = None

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
        """Return a copy of `student` with demos from `trainset`, or with its own if those are clearly better.

        valset, testset: the options `val` and `test` of `Demos.select`.
        teacher: the same program with other demos, instructions or models. Its runs become the demos.

        Raises InvalidInput unless `student` is from `mesh.remote`, and otherwise as `Demos.select` does.
        """
        refuse_others("compile", unsupported)
        name = program_of(student)
        if name is None or self._app is None:
            raise InvalidInput(
                f'DemoConsensus needs a program from mesh.remote("name"); for a plain module, {USE_OPTIMIZE}'
            )
        own_teacher = teacher_of(student, teacher, self._teacher_settings, self._mix)
        sets = {"train": list(trainset)}
        val = [] if valset is None else list(valset)
        if val:  # DSPy takes an empty one for none
            sets["val"] = val
        if testset is not None:
            sets["test"] = list(testset)
        with collect_warnings(log.warning) as warnings:
            chosen = self._chosen(name, student, SelectionStates(self._app, name, student), own_teacher, sets)
            self._warn_of_labeled(chosen)
        chosen = msgspec.structs.replace(chosen, warnings=list(dict.fromkeys([*warnings, *chosen.warnings])))
        compiled = student.deepcopy()
        if not chosen.kept_base and (chosen.decided == "mesh" or chosen.demos or chosen.sizes):
            show(compiled, chosen.demos, classes_of(compiled))
            if chosen.prompt is not None:
                set_format(compiled, chosen.prompt)
        compiled.demo_selection = self.selection = chosen
        mark_compiled(compiled)
        return compiled

    def _chosen(
        self,
        name: str,
        student: Any,
        states: SelectionStates,
        teacher: ScriptTeacher | None,
        sets: Mapping[str, Sequence[Any]],
    ) -> Selection:
        data = {kind: [as_mapping(one, index) for index, one in enumerate(own)] for kind, own in sets.items()}
        teaching = None
        if teacher is not None or self._mix is not None:
            teaching = Teaching(state=b"" if teacher is None else states.of_teacher(teacher), mix=self._mix)
        try:
            base = msgspec.json.decode(states.of_student())
            pack(data)
        except MeshError as error:
            if teaching is not None or len(sets) > 1 or self._options.get("prompt"):
                raise InvalidInput(f"{error}; to search in this process, {USE_OPTIMIZE}") from None
            return self._select_locally(student, sets["train"], str(error))
        options: dict[str, Any] = {**self._options, **data, "teacher": teaching}
        payer = named_run()

        async def select() -> Selection:
            with run_context(payer=payer):
                return await self._demos.select(
                    name,
                    k=self._k,
                    metric=self._metric_name,
                    weights=self._weights,
                    deadline_s=self._deadline_s,
                    threshold=self._threshold,
                    state=base,
                    labelled=0 if teacher is not None and teacher.keeps_demos else self._labelled,
                    runs=self._runs_of_each_node(name, len(data.get("val", data["train"]))),
                    on_progress=self._on_progress,
                    **options,
                )

        found: Selection = self._run(select())
        return found

    def _runs_of_each_node(self, program: str, scored: int) -> int:
        if self._candidates is None:
            return self._runs
        nodes = sum(can_run(one, program, self._options.get("tags") or {}) for one in self._mesh.members())
        runs = (self._candidates - 1) * scored  # the test takes the place of DSPy's program without demos
        return min(self._runs, math.ceil(runs / max(1, nodes)))

    def _warn_of_labeled(self, chosen: Selection) -> None:
        """Warn if `max_labeled_demos` was given alone, and would have changed the result in DSPy."""
        if self._mix is not None or self._labelled == DEFAULT_MIX.labeled:
            return
        if not all(chosen.traces) and len(chosen.demos) > self._labelled:
            warn(
                "max_labeled_demos has only limited the teacher's examples; to limit the result's too, give "
                "max_bootstrapped_demos instead of k"
            )

    def _select_locally(self, student: Any, trainset: Sequence[Any], reason: str) -> Selection:
        """Fall back to running DSPy's BootstrapFewShot here, and score its demos on other examples."""
        k = self._k if isinstance(self._k, int) else DEFAULT_K
        if k != self._k:
            reason += f"; without the mesh, the number of demos is not chosen, but is at most {k}"
        log.warning(f"the mesh did not agree on these demos; this process selected them, because {reason}")
        if any(one.demos for one in student.predictors()):
            warn(f"the result replaces the program's demos, even if it is worse; to compare them, {USE_OPTIMIZE}")
        program = student.reset_copy()
        inputs = {name for one in named_predictors(program).values() for name in one.signature.input_fields}
        outputs = {name for one in named_predictors(program).values() for name in one.signature.output_fields}
        train = [
            dspy.Example(**fields).with_inputs(*(inputs - outputs) & fields.keys()) for fields in map(dict, trainset)
        ]
        optimizer: Any = dspy.BootstrapFewShot(
            metric=self._metric,
            metric_threshold=self._threshold,
            max_bootstrapped_demos=k,
            max_labeled_demos=self._labelled,
        )
        random.Random(self._options.get("seed", 0)).shuffle(train)
        count = source_count(len(train), k)
        made = optimizer.compile(local(program), trainset=train[:count])
        made_of = {
            name: [demo.toDict() for demo in predictor.demos if demo.get("augmented")]
            for name, predictor in named_predictors(made).items()
        }
        demos = [
            {name: _unmarked(made[index]) for name, made in made_of.items() if index < len(made)}
            for index in range(max(map(len, made_of.values()), default=0))
        ]
        if not demos:
            raise RemoteError(f"the metric accepted no run, so there are no demos; the mesh was not used: {reason}")
        show(made, demos, classes_of(made))
        scored = (train[count:] or train)[: min(self._runs, MAX_DEMO_TEST)]
        score = dspy.Evaluate(devset=scored, metric=self._metric)(made).score / 100
        digest = hashlib.sha256(repr(demos).encode()).hexdigest()
        return Selection(demos=demos, scores=[score] * len(demos), digest=digest, decided="local", reason=reason)


def _name_of(metric: Callable[..., Any], own: Mapping[str, Callable[..., Any]]) -> str:
    for name, known in {**metrics.METRICS, **own}.items():
        if known is metric:
            return name
    with_option = [name for name, known in own.items() if labels_of(known) and vars(known)["__wrapped__"] is metric]
    if len(with_option) == 1:
        return with_option[0]
    raise InvalidInput(f"the nodes don't have this metric; declare it in the app with @app.metric, or {USE_OPTIMIZE}")


def _unmarked(demo: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in demo.items() if name != "augmented"}
