"""The worker side of demo selection for DSPy programs: bootstraps examples and applies demos.

Besides its predictors, a state may contain:

    "demos": […]            {predictor: {field: value}} for specific predictors, or a flat {field: value}
                            for all of them, as in DSPy's optimizers
    "mesh.bootstrap": {…}   makes each run one attempt of `dspy.BootstrapFewShot`: a teacher with labeled
                            examples, the metric with its trace, and one demo per traced predictor

Complex demo values (a pydantic model, a date) are encoded as a string: "\\0" followed by the codec's JSON.
"""

from __future__ import annotations

import contextlib
import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import dspy
import msgspec

from meshnode.errors import InvalidInput
from meshnode.evaluation import metrics
from meshnode.integrations.dspy import internals
from meshnode.integrations.dspy.codec import Classes, NotSerializable, decode, encode
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.optimization.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, SCORED, TRACED

_PLAIN = (str, int, float, bool, type(None))
_CODED = "\0"


class BootstrapOptions(msgspec.Struct, frozen=True):
    """Bootstrap options: the metric's name, DSPy's metric_threshold, and the teacher's labeled examples."""

    metric: str
    threshold: float | None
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
    """Replace the demos of a program's predictors, bootstrapped ones first. Raises InvalidInput."""
    predictors = named_predictors(module)
    shown: dict[str, list[Any]] = {name: [] for name in predictors}
    plain: list[Any] = []
    for demo in demos:
        if not isinstance(demo, dict) or not demo:
            raise InvalidInput("a demo must be an object of fields, or map predictor names to such objects")
        if all(isinstance(part, dict) for part in demo.values()):
            if unknown := sorted(demo.keys() - predictors.keys()):
                raise InvalidInput(f"a demo refers to unknown predictors: {', '.join(unknown)[:200]}")
            for name, fields in demo.items():
                shown[name].append(dspy.Example(augmented=True, **decode_fields(fields, classes)))
        else:
            plain.append(dspy.Example(**decode_fields(demo, classes)))
    for name, predictor in predictors.items():
        predictor.demos = [*shown[name], *plain]


class BootstrappedProgram:
    """Wraps a program so that each call is one bootstrap attempt.

    `(example's fields) -> {BOOTSTRAPPED: demo, TRACED: the run's steps, SCORED: its score}`, or `{BOOTSTRAPPED: None}`.
    """

    def __init__(
        self,
        module: Any,
        wanted: BootstrapOptions,
        own_metrics: Mapping[str, Callable[..., Any]],
        inputs_of: Callable[[Mapping[str, Any]], Mapping[str, Any]],
        context: Callable[[], Any],
        classes: Classes,
    ) -> None:
        self._prepare, self._map_predictors, self._try_one = internals.use(internals.ONE_EXAMPLE)
        self._module = module
        self._options = wanted
        self._metric = _with_trace(metrics.find(wanted.metric, own_metrics))
        self._inputs_of = inputs_of
        self._context = context
        self._classes = classes
        labeled = [self._example(fields) for fields in wanted.labelled]
        self._teacher = dspy.LabeledFewShot(k=len(labeled)).compile(module, trainset=labeled) if labeled else module

    def __call__(self, inputs: Mapping[str, Any]) -> dict[str, Any]:
        """Run one attempt. Errors from the program or metric propagate."""
        run: list[Any] = []
        scores: list[float] = []

        def metric(example: Any, prediction: Any, trace: Any = None) -> Any:
            run[:] = trace or ()
            result = self._metric(example, prediction, trace)
            with contextlib.suppress(TypeError, ValueError):  # DSPy accepts any truthy value
                scores.append(float(result))
            return result

        optimizer: Any = dspy.BootstrapFewShot(
            metric=metric, metric_threshold=self._options.threshold, max_labeled_demos=0, max_errors=1
        )
        with self._context():
            # Perform the steps of the optimizer's `compile` for one example, without its progress bar.
            self._prepare(optimizer, self._module, self._teacher)
            self._map_predictors(optimizer)
            optimizer.name2traces = {name: [] for name in optimizer.name2predictor}
            succeeded = self._try_one(optimizer, self._example(inputs))
        if not succeeded:
            return {BOOTSTRAPPED: None}
        made = {name: demos[0] for name, demos in optimizer.name2traces.items() if demos}
        if not made:
            return {BOOTSTRAPPED: None}
        steps = [
            {
                "predictor": optimizer.predictor2name[id(one)],
                "inputs": self._plain(given),
                "outputs": self._plain(outputs),
            }
            for one, given, outputs in run
            if id(one) in optimizer.predictor2name  # predictors created at run time have no name
        ]
        demo = {name: self._plain(fields) for name, fields in made.items()}
        return {BOOTSTRAPPED: demo, TRACED: steps, SCORED: scores[-1] if scores else 1.0}

    def _example(self, fields: Mapping[str, Any]) -> Any:
        return dspy.Example(**fields).with_inputs(*self._inputs_of(fields))

    def _plain(self, demo: Any) -> dict[str, Any]:
        return encode_fields(demo, self._classes)


def encode_fields(demo: Any, classes: Classes) -> dict[str, Any]:
    """Return a demo's fields as JSON values. Raises InvalidInput."""
    return {name: _encode_value(value, classes) for name, value in demo.items() if name != "augmented"}


def _encode_value(value: Any, classes: Classes) -> Any:
    if type(value) is dspy.Reasoning:  # from ChainOfThought since DSPy 3.5; a string is enough for a demo
        value = value.content
    if type(value) in _PLAIN and not (isinstance(value, str) and value.startswith(_CODED)):
        return value
    if type(value) is list and all(type(item) in _PLAIN for item in value):
        return value
    try:
        return _CODED + json.dumps(encode(value, classes, json=True))
    except NotSerializable as error:
        raise InvalidInput(f"a demo holds {error}, which is not serializable") from None


def decode_fields(written: Mapping[str, Any], classes: Classes) -> dict[str, Any]:
    """Decode the result of `encode_fields`. Raises InvalidInput."""
    return {name: _read(value, classes) for name, value in written.items()}


def _read(value: Any, classes: Classes) -> Any:
    if not isinstance(value, str) or not value.startswith(_CODED):
        return value
    try:
        return decode(json.loads(value[len(_CODED) :]), classes)
    except (ValueError, RecursionError) as error:
        raise InvalidInput(f"a demo's field can't be read ({error})") from None


def _with_trace(metric: Callable[..., Any]) -> Callable[..., Any]:
    """Adapt a two-argument metric to accept a trace."""
    try:
        inspect.signature(metric).bind(None, None, None)
    except TypeError:
        return lambda example, prediction, _trace=None: metric(example, prediction)
    return metric
