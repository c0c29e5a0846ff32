"""Declares the options of optimizations, as `meshnode.evaluation.options` does for evaluations."""

from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, Literal

from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.metrics import Metric
from meshnode.evaluation.options import (
    FLAG,
    FUNCTION,
    INTEGER,
    NUMBER,
    STRINGS,
    AttachedOptions,
    DetachedOptions,
    FileOptions,
    Rule,
    RunOptions,
)
from meshnode.optimization.ladder import AUTO
from meshnode.optimization.results import OptimizationProgress
from meshnode.optimization.teaching import Teaching
from meshnode.programs.metric_labels import Labels

DEMO_COUNT = Rule(
    lambda given: given == AUTO if isinstance(given, str) else INTEGER.fits(given), "an integer or 'auto'"
)
TEACHER = Rule(lambda given: isinstance(given, str | Teaching) and given != "", "the name of a mesh model").or_none()


class OptimizationOptions(RunOptions, FileOptions, total=False):
    """The options of every optimization. Once `budget_usd` is reached, the best state so far is the result.

    Attributes:
        strategy: the name of a search strategy.
        options: passed to it.
        reflection_model: the mesh model that writes instructions for the strategy "gepa"; by default the program's.
        teacher: the mesh model whose successful runs become demos. Scores and the result do not use it.
        max_trials: the number of candidates to try, including the base.
        train: labeled examples for demos. Defaults to a seeded half of the examples, which is then excluded from
            scoring.
        test: examples for the held-out score.
        test_share: without `test`, the share of the examples to set aside for it, from the demos' half if there is one;
            0 for none.
        race: drop candidates that trail, instead of scoring each on every example.
        max_demos: the maximum per candidate; 0 for none. By default 8, and one set of up to 32 is tried too. "auto"
            chooses their number, from 0 to 64, and the strategy then varies everything else.
        retrieve: also try showing each input its nearest examples. Such a state contains them all.
        instructions: alternatives to choose among.
        variables: the names of shared variables to vary within their rules, or a mapping of each name to its values.
        models: the mesh models to choose among. The base runs on the first, unless its own model is listed.
        target: a score, such as 85. The result is then the cheapest state that reaches it, or else the best one.
        base: the initial state; by default, the promoted one. A resumed run keeps its own.
        parallel: the number evaluated concurrently; by default 4, or more if there are too few examples for all
            workers.
        rate: total program runs per second, including retries; None for no limit.
        threshold: the metric's minimum score for a teacher's prediction to become a demo; by default, one near the
            best.
        seed: seeds all random choices.
        checkpoint_every: the number of trials between two checkpoints.
    """

    strategy: str
    reflection_model: str | None
    teacher: Annotated[str | None, TEACHER]
    options: Mapping[str, Any]
    max_trials: Annotated[int, INTEGER]
    train: Examples | None
    test: Examples | None
    test_share: Annotated[float, NUMBER]
    race: Annotated[bool, FLAG]
    max_demos: Annotated[int | Literal["auto"] | None, DEMO_COUNT.or_none()]
    retrieve: Annotated[bool, FLAG]
    instructions: Annotated[Iterable[str] | None, STRINGS]
    variables: Mapping[str, Any] | Iterable[str] | None
    models: Annotated[Iterable[str] | None, STRINGS]
    target: Annotated[float | None, NUMBER.or_none()]
    base: Any
    parallel: Annotated[int | None, INTEGER.or_none()]
    rate: Annotated[float | None, NUMBER.or_none()]
    threshold: Annotated[float | None, NUMBER.or_none()]
    seed: int
    checkpoint_every: Annotated[int, INTEGER]


class OptimizeOptions(OptimizationOptions, AttachedOptions, total=False):
    """The options of `optimize`.

    Attributes:
        metric: the name of a metric, or a callable that this process computes.
        labels: "typed" or "written": the form in which a callable gets the values of a data file; see `App.metric`.
        on_progress: called after each trial, and periodically.
        on_run: called with the id of a saved run before it starts.
    """

    metric: str | Metric
    labels: Labels | None
    on_progress: Annotated[Callable[[OptimizationProgress], None] | None, FUNCTION]
    on_run: Annotated[Callable[[str], None] | None, FUNCTION]


class DetachedOptimizeOptions(OptimizationOptions, DetachedOptions, total=False):
    """The options of `detached.optimize`. metric: the name of a metric."""

    metric: str
