"""`mesh.DemoConsensus`: an optimizer that selects demos by consensus.

Each node bootstraps on its slice of the training set, scores its share of the candidate sets, and votes; see
docs/demos.md. The compiled program's `demo_selection` holds the decision and its proof.

The metric must be declared in the app, which the nodes have or a job brings.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

import dspy
import msgspec
from dspy.teleprompt import Teleprompter

from consensus.selection.choice import Weights
from meshnode.core.logs import get_logger
from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput, MeshError, RemoteError
from meshnode.evaluation import metrics
from meshnode.evaluation.dataset import as_mapping
from meshnode.integrations.dspy import state
from meshnode.integrations.dspy.codec import NotSerializable
from meshnode.integrations.dspy.demos import show
from meshnode.integrations.dspy.internals import mark_compiled
from meshnode.integrations.dspy.proxy import local, program_of
from meshnode.integrations.dspy.structure import classes_of, named_predictors
from meshnode.integrations.dspy_provider import named_run
from meshnode.mesh import Mesh
from meshnode.optimization.demos import RoundProgress, Selection
from meshnode.optimization.demos.estimate import MAX_TEST, source_count
from meshnode.optimization.demos.round_spec import DEFAULT_K, RUNS, DemoCount
from meshnode.optimization.demos.select import Demos
from meshnode.programs.app import App
from meshnode.programs.metric_labels import labels_of
from meshnode.programs.tasks.run_context import run_context

log = get_logger("meshnode.dspy")


class DemoConsensus(Teleprompter):
    """Compiles a remote program with demos selected by the mesh. `selection` is the latest result.

    metric: an `@app.metric` or its name, or the name of a built-in metric.
    k: the maximum number of demos, or "auto" to choose it.
    metric_threshold, max_labeled_demos: as in `dspy.BootstrapFewShot`.
    weights: see `consensus.selection.choice`; None uses the shared variables.
    deadline_s: the time limit for `compile`, including the local fallback; None allows all runs.
    runs: the maximum number of scoring runs per node; fewer are faster but noisier.
    on_progress: called with each progress update, on the node's thread.
    options: see `meshnode.optimization.demos.SelectOptions`.
    """

    def __init__(
        self,
        mesh: Mesh,
        demos: Demos,
        app: App | None,
        run: Callable[[Coroutine[Any, Any, Any]], Any],
        *,
        metric: str | Callable[..., Any],
        k: DemoCount = DEFAULT_K,
        metric_threshold: float | None = None,
        max_labeled_demos: int = 16,
        weights: Weights | None = None,
        deadline_s: float | None = None,
        runs: int = RUNS,
        on_progress: Callable[[RoundProgress], None] | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        self._mesh, self._demos, self._run = mesh, demos, run
        own = app.metrics if app is not None else {}
        self._metric_name = metric if isinstance(metric, str) else _name_of(metric, own)
        self._metric = metrics.find(self._metric_name, own)
        self._k = k
        self._threshold = metric_threshold
        self._labelled = max_labeled_demos
        self._weights = weights
        self._deadline_s = deadline_s
        self._runs = runs
        self._on_progress = on_progress
        self._options = options
        self.selection: Selection | None = None

    def compile(self, student: Any, *, trainset: Sequence[Any]) -> Any:
        """Return a copy with demos from `trainset`. Raises InvalidInput unless `student` is from `mesh.remote`."""
        name = program_of(student)
        if name is None:
            raise InvalidInput('compile needs a remote program: mesh.remote("name", program)')
        compiled = student.reset_copy()
        classes = classes_of(compiled)
        chosen = self._chosen(name, compiled, list(trainset), classes)
        if chosen.decided == "mesh" or chosen.demos or chosen.sizes:
            show(compiled, chosen.demos, classes)
        compiled.demo_selection = self.selection = chosen
        mark_compiled(compiled)
        return compiled

    def _chosen(self, name: str, program: Any, trainset: Sequence[Any], classes: Mapping[str, type]) -> Selection:
        examples = [as_mapping(one, index) for index, one in enumerate(trainset)]
        try:
            base = msgspec.json.decode(state.dump(program, classes))
            pack(examples)
        except NotSerializable as error:
            return self._select_locally(program, trainset, f"{error} is not serializable")
        except MeshError as error:
            return self._select_locally(program, trainset, str(error))
        payer = named_run()

        async def select() -> Selection:
            with run_context(payer=payer):
                return await self._demos.select(
                    name,
                    examples,
                    k=self._k,
                    metric=self._metric_name,
                    weights=self._weights,
                    deadline_s=self._deadline_s,
                    threshold=self._threshold,
                    state=base,
                    labelled=self._labelled,
                    runs=self._runs,
                    on_progress=self._on_progress,
                    **self._options,
                )

        found: Selection = self._run(select())
        return found

    def _select_locally(self, program: Any, trainset: Sequence[Any], reason: str) -> Selection:
        """Fall back to running DSPy's BootstrapFewShot here, and score its demos on other examples."""
        k = self._k if isinstance(self._k, int) else DEFAULT_K
        if k != self._k:
            reason += f"; without the mesh, the number of demos is not chosen, but is at most {k}"
        log.warning(f"the mesh did not agree on these demos; this process selected them, because {reason}")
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
        scored = (train[count:] or train)[: min(self._runs, MAX_TEST)]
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
    raise InvalidInput("the nodes don't have this metric; declare it in the app with @app.metric and pass its name")


def _unmarked(demo: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in demo.items() if name != "augmented"}
