"""Validates the program, metric and options passed to `run`, `evaluate` and `optimize`.

Invalid arguments are rejected here with advice. Later they would fail to serialize or be misinterpreted.
"""

from __future__ import annotations

import re
import reprlib
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, Literal, NamedTuple, SupportsFloat, SupportsIndex, get_type_hints

import msgspec

from meshnode.errors import InvalidInput
from meshnode.programs.adapters import adapter_for

#: The metric name of a run that only collects predictions. Its rows score 0.
NO_METRIC = "(none)"


def is_run_name(given: Any) -> bool:
    """Return whether a run can have this name."""
    return isinstance(given, str) and given != "last" and re.fullmatch(r"\w[\w.-]{0,63}", given) is not None


class _Rule(NamedTuple):
    fits: Callable[[Any], bool]
    wanted: str

    def or_none(self) -> _Rule:
        """Return a version of this rule that also accepts None."""
        return _Rule(lambda given: given is None or self.fits(given), self.wanted)


def _are_tags(given: Any) -> bool:
    if not given:  # no tags
        return True
    return isinstance(given, Mapping) and all(isinstance(text, str) for pair in given.items() for text in pair)


def _are_texts(given: Any) -> bool:
    if isinstance(given, list | tuple):
        return all(isinstance(text, str) for text in given)
    return given is None or (isinstance(given, Iterable) and not isinstance(given, bytes))  # do not consume an iterator


_FLAG = _Rule(lambda given: not isinstance(given, str), "True or False")  # the string "no" would be truthy
_FUNCTION = _Rule(callable, "a function").or_none()
_NUMBER = _Rule(lambda given: isinstance(given, SupportsFloat), "a number")
_INTEGER = _Rule(lambda given: isinstance(given, SupportsIndex), "an integer")
_COUNT = _Rule(lambda given: isinstance(given, int) and given > 0, "an integer above 0")
_NAME = _Rule(is_run_name, "1 to 64 letters, digits, '.', '_' or '-', other than 'last'")
_MODEL = _Rule(lambda given: isinstance(given, str) and given != "", "the name of a mesh model")
_SECONDS = _Rule(lambda given: isinstance(given, int | float) and given > 0, "a number of seconds above 0")
_DISTRIBUTED = _Rule(
    lambda given: isinstance(given, bool) or (isinstance(given, str) and given == "auto"), "True, False or 'auto'"
)


class EvaluationOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Evaluation options shared by the Python API, POST /evaluate and `meshnode eval`, with their validation rules.

    distributed: "auto" uses peers that have the program and falls back to this process, even mid-run. True requires a
        peer. False runs locally only.
    task_timeout_s: the timeout for one example; by default, the node's setting.
    retry_timeouts: retry a timed-out example on other nodes.
    same_app: refuse to start while nodes run different code for the program.
    total: the number of examples, for progress reports when they cannot be counted.
    budget: the spending limit on the mesh's models, in dollars. Rows finished before it is reached are kept.
    retry_failed: when resuming, run the failed rows again and replace them.
    wait_out_outages: wait for an unavailable model server or for nodes, instead of recording failed rows or giving up.
    name: a name to use instead of the run's id.
    model: the mesh model that gets the program's chat requests, whichever model they name.
    limit: evaluate only this many examples from the start.
    cache: False bypasses the response caches of DSPy and the gateway.
    pin_variables: keep the values that the shared variables have at the start.
    predictions: each input holds an "example" and its "prediction", which is scored without calling the program.
    """

    distributed: Annotated[Literal["auto"] | bool, _DISTRIBUTED] = "auto"
    task_timeout_s: Annotated[Annotated[float, msgspec.Meta(gt=0, le=86_400)] | None, _SECONDS] = None
    retry_timeouts: Annotated[bool, _FLAG] = False
    same_app: Annotated[bool, _FLAG] = False
    total: Annotated[int | None, _INTEGER.or_none()] = None
    budget: Annotated[float | None, _NUMBER.or_none()] = None
    retry_failed: Annotated[bool, _FLAG] = False
    wait_out_outages: Annotated[bool, _FLAG] = False
    name: Annotated[str | None, _NAME.or_none()] = None
    model: Annotated[str | None, _MODEL.or_none()] = None
    limit: Annotated[int | None, _COUNT.or_none()] = None
    cache: Annotated[bool, _FLAG] = True
    pin_variables: Annotated[bool, _FLAG] = False
    predictions: Annotated[bool, _FLAG] = False

    def overrides(self) -> dict[str, Any]:
        """Return the shared options that differ from their defaults, as keyword arguments."""
        defaults = msgspec.structs.asdict(EvaluationOptions())
        return {name: value for name, default in defaults.items() if (value := getattr(self, name)) != default}


_COMMON = {
    "distributed": _DISTRIBUTED,
    "keep": _FLAG,
    "on_progress": _FUNCTION,
    "runs": _Rule(lambda given: isinstance(given, str) or hasattr(given, "create_run"), "the URL of a store").or_none(),
    "tags": _Rule(_are_tags, "a dict of strings, such as {'zone': 'a'}"),
    "task_timeout_s": _SECONDS,
    "timeout_s": _SECONDS,
}
#: Separate rules for `evaluate` and `optimize`, because some options differ in meaning.
EVALUATE: Mapping[str, _Rule] = {
    **_COMMON,
    **{name: hint.__metadata__[0] for name, hint in get_type_hints(EvaluationOptions, include_extras=True).items()},
    "keep_results": _FLAG,
    "on_row": _FUNCTION,
    "run": _Rule(lambda given: isinstance(given, str) or hasattr(given, "run_id"), "the id of a run").or_none(),
}
OPTIMIZE: Mapping[str, _Rule] = {
    **_COMMON,
    "budget": _INTEGER,
    "budget_usd": _NUMBER.or_none(),
    "checkpoint_every": _INTEGER,
    "instructions": _Rule(_are_texts, "a list of strings"),
    "max_demos": _INTEGER,
    "on_run": _FUNCTION,
    "name": _NAME.or_none(),
    "parallel": _INTEGER.or_none(),
    "pin_variables": _FLAG,
    "rate": _NUMBER.or_none(),
    "threshold": _NUMBER,
}


def check_options(rules: Mapping[str, _Rule], options: Mapping[str, Any]) -> None:
    """Raise InvalidInput for the first invalid option. Options without a rule are ignored."""
    for name, given in options.items():
        if (rule := rules.get(name)) is not None and not rule.fits(given):
            description = " ".join(reprlib.repr(given).split())
            raise InvalidInput(f"{name} is {description}; give {rule.wanted}, or leave it out")


def check_metrics(program: Any, metrics: Any) -> None:
    """Like `check_program_and_metric`, but also accept a list of metrics."""
    for metric in metrics if isinstance(metrics, list | tuple) and metrics else [metrics]:
        check_program_and_metric(program, metric)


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
