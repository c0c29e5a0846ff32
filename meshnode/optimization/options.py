"""Declares each option of the searches once; see `declaration`.

To add one, declare it here, give its request an attribute, and use it. `python -m tests.docs.search_options` then
writes its row of the reference.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal, TypeAlias, TypedDict

from msgspec import UNSET

from consensus.selection.choice import Weights
from meshnode.core.config.flags import Flag
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.options import (
    COUNT,
    FLAG,
    INTEGER,
    NUMBER,
    SECONDS,
    STRINGS,
    BasicOptions,
    DetachedOptions,
    FileOptions,
    Rule,
    RunOptions,
)
from meshnode.optimization.declaration import Option
from meshnode.optimization.ladder import AUTO
from meshnode.optimization.teaching import Teaching
from meshnode.programs.prompt_format import COMPACT, DEFAULT

#: The number of demos to select, or "auto" to choose it.
DemoCount: TypeAlias = int | Literal["auto"]
#: The lying validators to check scores against; "max" for as many as the vote tolerates, and None for the default.
Tolerance: TypeAlias = int | Literal["max"] | None

DEFAULT_K = 8
LABELED = 16
MAX_TRIALS = 20
RUNS = 4096
TEST_SHARE = 0.25

_ROWS = list[dict[str, Any]]
_STATE = dict[str, Any]


def _integer_from(least: int, word: str | None = None) -> Rule:
    def fits(given: Any) -> bool:
        if isinstance(given, str | bool):
            return given == word
        return INTEGER.fits(given) and bool(least <= given < 2**63)  # it may be NumPy's

    return Rule(fits, f"an integer from {least}" if word is None else f"an integer from {least}, or {word!r}")


_AT_LEAST_ONE = Rule(_integer_from(1).fits, COUNT.wanted)
_MAPPING = Rule(lambda given: isinstance(given, Mapping), "a dict")
_NAME = Rule(lambda given: isinstance(given, str), "a name")
_PROMPT = Rule(lambda given: given in (AUTO, DEFAULT, COMPACT), "auto, default or compact").or_none()
_SEED = Rule(_integer_from(1 - 2**63).fits, "a 64-bit integer")
_SHARE = Rule(lambda given: isinstance(given, int | float) and 0 <= given < 0.5, "a share from 0 to below 0.5")
_TEACHER = Rule(lambda given: isinstance(given, str | Teaching) and given != "", "the name of a mesh model").or_none()


class PortableOptions(TypedDict, total=False):
    """The options of every search, also of `meshnode.dspy.Optimize` and `mesh.DemoConsensus`."""

    seed: Annotated[int, _SEED, Flag("N", "--random-seed"), Option("The seed of all random choices.", 0)]
    test_share: Annotated[
        float,
        _SHARE,
        Flag("F"),
        Option("Without a test set, the share of the data to test on: below 0.5, and 0 for none.", TEST_SHARE),
    ]
    prompt: Annotated[
        Literal["auto", "default", "compact"] | None,
        _PROMPT,
        Flag("auto|default|compact"),
        Option(
            "The format of a DSPy program's prompts; auto races both. A compact result needs meshnode to load.",
            unset="the base's",
        ),
    ]


class SearchOptions(PortableOptions, BasicOptions, total=False):
    """The options of every optimization and demo selection on a mesh."""

    test: Annotated[
        Examples | None,
        Flag("FILE"),
        Option("The examples for the held-out score, which the search never sees.", inline=_ROWS),
    ]
    teacher: Annotated[
        str | None,
        _TEACHER,
        Flag("MODEL"),
        Option("The mesh model whose successful runs become demos. Scores use the program's own model."),
    ]
    base: Annotated[
        Any,
        Flag("FILE|RUN"),
        Option(
            "The state to start from. It is kept if the result is clearly worse.",
            unset="the promoted one",
            inline=_STATE,
        ),
    ]


class OptimizationOptions(SearchOptions, RunOptions, FileOptions, total=False):
    """The options of every optimization; see [the reference](../search-options.md).

    Once `budget_usd` is reached, the best state so far is the result.
    """

    train: Annotated[
        Examples | None,
        Flag("FILE"),
        Option("The examples from which demos are taken.", unset="a part of the data", inline=_ROWS),
    ]
    strategy: Annotated[
        str,
        _NAME,
        Flag("S"),
        Option("random, bootstrap, beam, genetic, gepa, or one that you have installed.", "random"),
    ]
    options: Annotated[
        Mapping[str, Any] | None, _MAPPING.or_none(), Flag("K=V", "--option"), Option("The strategy's options.")
    ]
    reflection_model: Annotated[
        str | None,
        _NAME.or_none(),
        Flag("NAME"),
        Option("The mesh model that writes instructions for gepa.", unset="the program's"),
    ]
    max_trials: Annotated[
        int, _AT_LEAST_ONE, Flag("N"), Option("How many candidates to try, including the base.", MAX_TRIALS)
    ]
    race: Annotated[
        bool, FLAG, Flag(), Option("Drop candidates that trail, instead of scoring each on every example.", True)
    ]
    max_demos: Annotated[
        DemoCount | None,
        _integer_from(0, AUTO).or_none(),
        Flag("N|auto", "--demos"),
        Option(
            "The most demos in a candidate, or auto to choose their number, up to 64.",
            unset=f"{DEFAULT_K}, and one set of up to 32",
        ),
    ]
    retrieve: Annotated[
        bool,
        FLAG,
        Flag(),
        Option("Also try showing each input its nearest examples, which the state then contains.", False),
    ]
    instructions: Annotated[
        Iterable[str] | None, STRINGS, Flag("FILE"), Option("The instructions to try; in a file, one on each line.")
    ]
    variables: Annotated[
        Mapping[str, Any] | Iterable[str] | None,
        Flag("VAR[=A,B,…]", "--vary"),
        Option("The shared variables to vary: by name, over their allowed range, or with the values to try."),
    ]
    models: Annotated[
        Iterable[str] | None,
        STRINGS,
        Flag("NAME", "--model"),
        Option("The mesh models to choose among. The base runs on the first, unless its own is listed."),
    ]
    target: Annotated[
        float | None,
        NUMBER.or_none(),
        Flag("S"),
        Option("Find the cheapest state with at least this score, such as 85."),
    ]
    parallel: Annotated[
        int | None,
        _AT_LEAST_ONE.or_none(),
        Flag("N"),
        Option("How many candidates to evaluate concurrently.", unset="4, or enough to keep all workers busy"),
    ]
    rate: Annotated[
        float | None, NUMBER.or_none(), Flag("R"), Option("The most program runs per second, across all candidates.")
    ]
    threshold: Annotated[
        float | None,
        NUMBER.or_none(),
        Option("The score from which a teacher's run becomes a demo.", unset="one near the best"),
    ]
    checkpoint_every: Annotated[int, _AT_LEAST_ONE, Flag("N"), Option("The number of trials between checkpoints.", 5)]


class SelectionOptions(SearchOptions, total=False):
    """The options of every demo selection."""

    k: Annotated[
        DemoCount,
        _integer_from(1, AUTO),
        Flag("N|auto", "-k"),
        Option("How many demos to choose; auto tries up to 64, in far fewer runs.", DEFAULT_K),
    ]
    metric: Annotated[
        str,
        Rule(_NAME.fits, "the name of a metric of the app"),
        Option("The name of a built-in metric, or of one that the app declares.", "exact"),
    ]
    val: Annotated[
        Examples | None,
        Option(
            "The examples that score the demos, which then all come from `train`.", unset="a part of it", inline=_ROWS
        ),
    ]
    tolerate: Annotated[
        Tolerance,
        _integer_from(0, "max").or_none(),
        Flag("F|max"),
        Option(
            "Check scores against this many lying nodes. Each costs the scoring once more.",
            unset="1 from four nodes up",
        ),
    ]
    deadline_s: Annotated[
        float | None,
        SECONDS.or_none(),
        Flag("S", "--deadline"),
        Option("The time limit in seconds. Without one, all runs are made, and outages are waited out."),
    ]
    weights: Annotated[
        Weights | Mapping[str, int] | None,
        Option("The weights `quality`, `diversity` and `cost`.", unset="the shared variables"),
    ]
    threshold: Annotated[
        float | None,
        NUMBER.or_none(),
        Option(
            "The score from which a run becomes a demo; with None, any but 0. Only with a number can a partly right "
            "run replace a label.",
            UNSET,
            "one near the best",
        ),
    ]
    state: Annotated[Any, Option("The program's initial state. If it has demos, it counts as `base`.", inline=_STATE)]
    labelled: Annotated[
        int, _integer_from(0), Option("The labeled examples that a DSPy program sees while it makes demos.", LABELED)
    ]
    runs: Annotated[int, _AT_LEAST_ONE, Option("The most scoring runs on each node.", RUNS)]


class DetachedOptimizeOptions(OptimizationOptions, DetachedOptions, total=False):
    """The options of `detached.optimize`. metric: the name of a metric."""

    metric: str


class DetachedSelectOptions(SelectionOptions, FileOptions, DetachedOptions, total=False):
    """The options of `detached.select_demos`."""
