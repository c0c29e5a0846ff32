"""Declares the options of runs: their names, types and validation rules. Their defaults are in `request`.

The same declarations type the public methods, validate their arguments and decode the HTTP API's JSON. Invalid
arguments are rejected here with advice. Later they would fail to serialize or be misinterpreted.
"""

import re
import reprlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple, SupportsFloat, SupportsIndex, TypedDict, get_args

import msgspec

from meshnode.errors import InvalidInput
from meshnode.evaluation.dataset import with_encoding
from meshnode.evaluation.metrics.results import Metrics, as_list
from meshnode.evaluation.results import Progress, Row
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.programs.adapters import adapter_for
from meshnode.programs.metric_labels import LABELS, Labels, with_labels
from meshnode.storage.runs import Runs

#: The metric name of a run that only collects predictions. Its rows score 0.
NO_METRIC = "(none)"


def is_run_name(given: Any) -> bool:
    """Return whether a run can have this name."""
    return isinstance(given, str) and given != "last" and re.fullmatch(r"\w[\w.-]{0,63}", given) is not None


class Rule(NamedTuple):
    """An option's check, and a description of the values that pass it."""

    fits: Callable[[Any], bool]
    wanted: str

    def or_none(self) -> Rule:
        """Return a version of this rule that also accepts None."""
        return Rule(lambda given: given is None or self.fits(given), self.wanted)


def _are_tags(given: Any) -> bool:
    if not given:  # no tags
        return True
    return isinstance(given, Mapping) and all(isinstance(text, str) for pair in given.items() for text in pair)


def _are_texts(given: Any) -> bool:
    if isinstance(given, list | tuple):
        return all(isinstance(text, str) for text in given)
    return given is None or (isinstance(given, Iterable) and not isinstance(given, bytes))  # do not consume an iterator


FLAG = Rule(lambda given: not isinstance(given, str), "True or False")  # the string "no" would be truthy
FUNCTION = Rule(callable, "a function").or_none()
NUMBER = Rule(lambda given: isinstance(given, SupportsFloat), "a number")
INTEGER = Rule(lambda given: isinstance(given, SupportsIndex), "an integer")
STRINGS = Rule(_are_texts, "a list of strings")
SECONDS = Rule(lambda given: isinstance(given, int | float) and given > 0, "a number of seconds above 0")
_LABELS = Rule(lambda given: isinstance(given, str) and given in LABELS, "'typed' or 'written'").or_none()
COUNT = Rule(lambda given: isinstance(given, int) and given > 0, "an integer above 0")
_NAME = Rule(is_run_name, "1 to 64 letters, digits, '.', '_' or '-', other than 'last'")
MODEL = Rule(lambda given: isinstance(given, str) and given != "", "the name of a mesh model")
_TAGS = Rule(_are_tags, "a dict of strings, such as {'zone': 'a'}")
STORE = Rule(lambda given: isinstance(given, str) or hasattr(given, "create_run"), "the URL of a store")
RUN = Rule(lambda given: isinstance(given, str) or hasattr(given, "run_id"), "the id of a run")
_DISTRIBUTED = Rule(
    lambda given: isinstance(given, bool) or (isinstance(given, str) and given == "auto"), "True, False or 'auto'"
)


class BasicOptions(TypedDict, total=False):
    """The options of every evaluation, optimization and demo selection. All are JSON values.

    Attributes:
        tags: only nodes that carry all of them are used.
        task_timeout_s: the timeout for one example; by default, the node's setting.
        name: a name to use instead of the run's id.
        budget_usd: the spending limit on the mesh's models, for the run's whole life. Finished work is kept. A
            resumed run inherits it.
    """

    tags: Annotated[Mapping[str, str] | None, _TAGS]
    task_timeout_s: Annotated[Annotated[float, msgspec.Meta(gt=0, le=86_400)] | None, SECONDS]
    name: Annotated[str | None, _NAME.or_none()]
    budget_usd: Annotated[float | None, NUMBER.or_none()]


class RunOptions(BasicOptions, total=False):
    """The further options of every evaluation and optimization, attached or detached. All are JSON values.

    Attributes:
        distributed: "auto" uses peers that have the program and falls back to this process, even mid-run. True requires
            a peer. False runs locally only.
        pin_variables: keep the values that the shared variables have at the start.
        wait_out_outages: wait without a time limit for any unavailable service, and for nodes.
    """

    distributed: Annotated[Literal["auto"] | bool, _DISTRIBUTED]
    pin_variables: Annotated[bool, FLAG]
    wait_out_outages: Annotated[bool, FLAG]


class FileOptions(TypedDict, total=False):
    """The options for reading a run's data files. They are neither stored nor sent.

    Attributes:
        encoding: of all data files without a byte order mark, such as "cp1252"; by default UTF-8.
    """

    encoding: str | None


class AttachedOptions(TypedDict, total=False):
    """The options of runs that the calling process coordinates.

    Attributes:
        runs: a run store or its URL (see `store.open_runs`), in which to save the run.
        run: the id or name of a run to resume there, with the same settings. Finished work is not repeated. An
            evaluation also accepts a custom `Journal`.
        keep: without `run` and `runs`, save the run in the user's store, in the background.
    """

    runs: Annotated[Runs | str | None, STORE.or_none()]
    run: Annotated[Any, RUN.or_none()]
    keep: Annotated[bool, FLAG]


class DetachedOptions(TypedDict, total=False):
    """The options of runs that the mesh coordinates. All are JSON values.

    Attributes:
        by: who submitted the run; by default, USER@HOST.
        notify: the URL of a webhook, which gets a message when the run ends, pauses or has waited ten minutes.
    """

    by: str | None
    notify: str | None


class EvaluationOptions(RunOptions, total=False):
    """The options of every evaluation. All are JSON values.

    Attributes:
        retry_timeouts: retry a timed-out example on other nodes.
        same_app: refuse to start while nodes run different code for the program.
        total: the number of examples, for progress reports when they cannot be counted.
        model: the mesh model that gets the program's chat requests, whichever model they name.
        limit: evaluate only this many examples from the start.
        cache: False bypasses the response caches of DSPy and the gateway.
        predictions: each input holds an "example" and its "prediction", which is scored without calling the program.
        budget: an alias of `budget_usd`.
    """

    retry_timeouts: Annotated[bool, FLAG]
    same_app: Annotated[bool, FLAG]
    total: Annotated[int | None, INTEGER.or_none()]
    model: Annotated[str | None, MODEL.or_none()]
    limit: Annotated[int | None, COUNT.or_none()]
    cache: Annotated[bool, FLAG]
    predictions: Annotated[bool, FLAG]
    budget: Annotated[float | None, NUMBER.or_none()]


class EvaluateOptions(EvaluationOptions, FileOptions, AttachedOptions, total=False):
    """The options of `evaluate`.

    Attributes:
        metric: the name of a metric that the workers compute, or a callable `(example, prediction) -> float | bool`
            that this process computes in threads. In a list of them, the first gives the score.
        labels: "typed" or "written": the form in which a callable gets the values of a data file; see `App.metric`.
        state: the program's state, as a dict, JSON bytes, a file or a compiled DSPy program; by default, the promoted
            one.
        retry_failed: when resuming, run the failed rows again and replace them.
        keep_results: False leaves the result without rows, so that any number of examples fits into memory.
        on_row: called with each row, in input order.
        on_progress: called with periodic snapshots. Both are called on the event loop and must not block.
        local: runs a task on this process's own workers. By default, this node is called over the mesh.
    """

    metric: Metrics
    labels: Labels | None
    state: Any
    retry_failed: Annotated[bool, FLAG]
    keep_results: Annotated[bool, FLAG]
    on_row: Annotated[Callable[[Row], None] | None, FUNCTION]
    on_progress: Annotated[Callable[[Progress], None] | None, FUNCTION]
    local: Callable[[RunTask], Awaitable[TaskReply]] | None


class DetachedEvaluateOptions(EvaluationOptions, FileOptions, DetachedOptions, total=False):
    """The options of `detached.evaluate`. metric, state: as for `evaluate`, but metrics are given by name."""

    metric: str | Sequence[str]
    state: Any


def check_options(declared: type, options: Mapping[str, Any]) -> None:
    """Raise InvalidInput for the first option that breaks its rule in a TypedDict. Other options are ignored."""
    rules = _rules(declared)
    for name, given in options.items():
        if name in rules:
            check_option(name, given, rules[name])


def check_option(name: str, given: Any, rule: Rule) -> None:
    """Raise InvalidInput if a value breaks the rule."""
    if not rule.fits(given):
        description = " ".join(reprlib.repr(given).split())
        raise InvalidInput(f"{name} is {description}; give {rule.wanted}, or leave it out")


def validated(method: str, declared: type, options: Mapping[str, Any]) -> dict[str, Any]:
    """Check all options of a method, and resolve `budget`, `labels` and `encoding` in them. Raises InvalidInput."""
    if "max_trials" in declared.__annotations__:
        refuse_budget(method, options)
    if unknown := options.keys() - declared.__annotations__.keys():
        known = ", ".join(sorted(declared.__annotations__.keys() - {"budget"}))
        raise InvalidInput(f"{method} has no option {min(unknown)!r}; it has {known}")
    check_options(declared, options)
    found = dict(options)
    if "budget" in found:
        found["budget_usd"] = resolve_budget_alias("budget_usd", found.get("budget_usd"), found.pop("budget"))
    if "labels" in found:
        found["metric"] = apply_labels(found.get("metric", "exact"), found.pop("labels"))
    encoding = found.pop("encoding", None)
    for name in found.keys() & {"train", "val", "test"}:
        found[name] = with_encoding(found[name], encoding)
    return found


def refuse_budget(method: str, options: Mapping[str, Any]) -> None:
    """Raise InvalidInput if an optimization is given `budget`, which could mean trials or dollars."""
    if "budget" in options:
        raise InvalidInput(f"{method} has no option 'budget'; give max_trials for trials, or budget_usd for dollars")


def apply_labels(metrics: Metrics, labels: Labels | None) -> Metrics:
    """Give the option `labels` to the functions among these metrics. Raises InvalidInput."""
    check_option("labels", labels, _LABELS)
    if labels is None:
        return metrics
    if callable(metrics):
        return with_labels(metrics, labels)
    if not any(map(callable, as_list(metrics))):
        remedy = f"leave it out, and for an app's metric write @app.metric(…, labels={labels!r})"
        raise InvalidInput(f"labels applies to a function; {remedy}")
    return [one if isinstance(one, str) else with_labels(one, labels) for one in as_list(metrics)]


def resolve_budget_alias(name: str, value: Any, budget: Any) -> Any:
    """Return an option's value, given by its name or as `budget`. Raises InvalidInput if the two conflict."""
    if value is not None and budget is not None and value != budget:
        raise InvalidInput(f"budget is an alias of {name} here, but the two differ; give only {name}")
    return budget if value is None else value


@cache
def _rules(declared: type) -> dict[str, Rule]:
    hints = declared.__annotations__.items()
    return {name: one for name, hint in hints for one in get_args(hint) if isinstance(one, Rule)}


def check_metrics(program: Any, metrics: Any) -> None:
    """Like `check_program_and_metric`, but also accept a list of metrics."""
    if isinstance(metrics, list | tuple) and metrics:
        for metric in metrics:
            check_program_and_metric(program, metric)
    else:
        check_program_and_metric(program, metrics)


def check_program_and_metric(program: Any, metric: Any) -> None:
    """Raise InvalidInput unless `program` is a name and `metric` is a name or a callable."""
    if not isinstance(program, str):
        raise InvalidInput(_by_name(program))
    if not isinstance(metric, str) and not callable(metric):
        raise InvalidInput(
            f"the metric is a {type(metric).__name__}; give the name of one, such as 'exact', or a function "
            "(example, prediction, trace=None) -> float | bool"
        )


def _by_name(program: Any) -> str:
    description = f"the program is a {type(program).__name__}; give its name in the app"
    if (adapter := adapter_for(program)) is None:
        return f"{description}, a string such as 'qa'"
    name = adapter.name_of(program)
    return f"{description}{f', {name!r}' if name else ''}; mesh.Evaluate(…) and mesh.RandomSearch(…) take modules"
