"""The worker side of demo selection for DSPy programs: bootstraps examples and applies demos.

Besides its predictors, a state may contain:

    "demos": […]            {predictor: {field: value}} for specific predictors, or a flat {field: value}
                            for all of them, as in DSPy's optimizers
    "mesh.bootstrap": {…}   makes each run a teacher's: it sees labeled examples, and returns a demo for each predictor

Selected demos hold plain JSON, as DSPy's `save` writes it. In examples to retrieve, and in the selections of releases
up to 0.5, a complex value (a pydantic model, a date) is a string: "\\0" followed by the codec's JSON.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, TypeAlias

import dspy
import msgspec

from meshnode.errors import InvalidInput
from meshnode.evaluation import metrics
from meshnode.evaluation.metrics.results import measure
from meshnode.evaluation.options import NO_METRIC
from meshnode.integrations.dspy.codec import Classes, NotSerializable, decode, encode
from meshnode.integrations.dspy.predictions import DspyPrediction, run_example
from meshnode.integrations.dspy.predictor_inputs import with_media
from meshnode.integrations.dspy.program_types import ProgramTypes, TypedExample, as_saved
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.optimization.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, PREDICTED, SCORED, TRACED
from meshnode.programs.dspy_state import AUGMENTED, CODED, demos_by_predictor, has_parts
from meshnode.programs.tasks.observation import current_observer, current_options

_PLAIN = (str, int, float, bool, type(None))

#: One call of a predictor: its name (None if it is frozen, or made at run time), its inputs and its outputs.
Step: TypeAlias = tuple[str | None, Mapping[str, Any], Mapping[str, Any]]


class BootstrapOptions(msgspec.Struct, frozen=True):
    """Bootstrap options: the metric's name, and the teacher's labeled examples."""

    metric: str
    labelled: list[dict[str, Any]]


def take(data: bytes) -> tuple[bytes, list[Any] | None, BootstrapOptions | None]:
    """Split a state into (remaining state, demos, bootstrap options), with None for missing parts.

    Raises InvalidInput.
    """
    with contextlib.suppress(ValueError, RecursionError):  # malformed JSON is reported when the state is applied
        state = json.loads(data)
        if isinstance(state, dict):
            # A bare dspy.Predict's state also has top-level demos; its signature distinguishes it.
            shown = state.pop("demos") if isinstance(state.get("demos"), list) and "signature" not in state else None
            wanted = state.pop(BOOTSTRAP, None)
            if shown is not None or wanted is not None:
                try:
                    how = None if wanted is None else msgspec.convert(wanted, BootstrapOptions)
                except msgspec.ValidationError as error:
                    raise InvalidInput(f"the state's {BOOTSTRAP}: {error}") from None
                return json.dumps(state).encode(), shown, how
    return data, None, None


def show(module: Any, demos: Sequence[Any], classes: Classes) -> None:
    """Replace the demos of a program's predictors. Raises InvalidInput.

    As in DSPy's optimizers and `load`, a compiled submodule keeps its own, unless a demo names it or there is no other.
    """
    predictors = named_predictors(module)
    fields = {name for one in predictors.values() for name in one.signature.fields}
    changed = {name for name, _ in module.named_predictors()} or set(predictors)
    for demo in demos:
        if not isinstance(demo, dict) or not demo:
            raise InvalidInput("a demo must be an object of fields, or map predictor names to such objects")
        if has_parts(demo, predictors) or (has_parts(demo, demo) and fields.isdisjoint(demo)):
            if unknown := sorted(demo.keys() - predictors.keys()):
                raise InvalidInput(f"a demo refers to unknown predictors: {', '.join(unknown)[:200]}")
            changed.update(demo)
    for name, shown in demos_by_predictor(demos, predictors).items():
        if name in changed:
            signature = predictors[name].signature
            predictors[name].demos = [dspy.Example(with_media(decode_fields(one, classes), signature)) for one in shown]


def hide_example(module: Any, inputs: Mapping[str, Any], as_json: Callable[[Any], Mapping[str, Any]]) -> None:
    """Remove a teacher's demos that have these inputs, or it would copy the answer. as_json: gives their form."""
    for predictor in module.predictors():
        predictor.demos = [demo for demo in predictor.demos if not inputs.items() <= as_json(dict(demo)).items()]


def steps_of(module: Any, trace: Iterable[Any]) -> list[Step]:
    """Return the steps in DSPy's trace of a module's run."""
    names = {id(predictor): name for name, predictor in module.named_predictors()}
    return [(names.get(id(predictor)), inputs, outputs) for predictor, inputs, outputs in trace]


def demos_of(steps: Iterable[Step]) -> dict[str, dict[str, Any]]:
    """Return the demos that a run makes, by predictor: the fields of its last call."""
    return {name: {**inputs, **outputs} for name, inputs, outputs in steps if name is not None}


class BootstrappedProgram:
    """Wraps a program so that each call is a teacher's run. The caller judges its score.

    `(example's fields) -> {BOOTSTRAPPED: demo, TRACED: the run's steps, SCORED: its score}`. Without a metric,
    PREDICTED has the prediction instead of a score.
    """

    def __init__(
        self,
        module: Any,
        wanted: BootstrapOptions,
        own_metrics: Mapping[str, Callable[..., Any]],
        types: ProgramTypes,
        context: Callable[[], Any],
    ) -> None:
        self._module = module
        self._options = wanted
        self._metric = None if wanted.metric == NO_METRIC else _with_trace(metrics.find(wanted.metric, own_metrics))
        self._types = types
        self._context = context

    def __call__(self, example: Mapping[str, Any]) -> dict[str, Any]:
        """Run the teacher, which the call may change. Errors from the program or metric propagate."""
        original = current_options().original
        typed = TypedExample(self._types, copy.deepcopy(example), original)  # the program may change its inputs
        own = as_saved({column: example[column] for column in typed.columns.values()})
        if self._options.labelled:  # without its own example, or it would copy the answer
            show(self._module, [one for one in self._options.labelled if not own.items() <= one.items()], {})
        else:
            hide_example(self._module, own, as_saved)
        with self._context():
            prediction = run_example(self._types, self._module, typed, uses_demos=True)
            trace = list(dspy.settings.trace)
            score = self._score(example, prediction, trace)
        steps = [(name, as_saved(given), as_saved(made)) for name, given, made in steps_of(self._module, trace)]
        traced = [{"predictor": name, "inputs": given, "outputs": made} for name, given, made in steps if name]
        run: dict[str, Any] = {BOOTSTRAPPED: demos_of(steps) or None, TRACED: traced}
        return prediction.inside(run, PREDICTED) if score is None else run | {SCORED: score}

    def _score(self, example: Mapping[str, Any], prediction: DspyPrediction, trace: list[Any]) -> float | None:
        metric = self._metric
        if metric is None:
            return None
        if (observer := current_observer.get()) is not None:
            observer.start_scoring()
        traced = wraps(metric)(lambda *pair: metric(*pair, trace))
        return measure({self._options.metric: traced}, example, prediction, of_app=True)[0]


def encode_fields(demo: Any, classes: Classes) -> dict[str, Any]:
    """Return a demo's fields as JSON values. Raises InvalidInput."""
    return {name: _encode_value(value, classes) for name, value in demo.items() if name != AUGMENTED}


def _encode_value(value: Any, classes: Classes) -> Any:
    if type(value) is dspy.Reasoning:  # from ChainOfThought since DSPy 3.5; a string is enough for a demo
        value = value.content
    if type(value) in _PLAIN and not (isinstance(value, str) and value.startswith(CODED)):
        return value
    if type(value) is list and all(type(item) in _PLAIN for item in value):
        return value
    try:
        return CODED + json.dumps(encode(value, classes, json=True))
    except NotSerializable as error:
        raise InvalidInput(f"a demo holds {error}, which is not serializable") from None


def decode_fields(written: Mapping[str, Any], classes: Classes) -> dict[str, Any]:
    """Decode the result of `encode_fields`. Raises InvalidInput."""
    return {name: _read(value, classes) for name, value in written.items()}


def _read(value: Any, classes: Classes) -> Any:
    if not isinstance(value, str) or not value.startswith(CODED):
        return value
    try:
        return decode(json.loads(value[len(CODED) :]), classes)
    except (ValueError, RecursionError) as error:
        raise InvalidInput(f"a demo's field can't be read ({error})") from None


def _with_trace(metric: Callable[..., Any]) -> Callable[..., Any]:
    """Adapt a two-argument metric to accept a trace."""
    try:
        inspect.signature(metric).bind(None, None, None)
    except TypeError:
        return wraps(metric)(lambda example, prediction, _trace=None: metric(example, prediction))
    return metric
