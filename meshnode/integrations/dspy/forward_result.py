"""Decodes the reply to a remote forward, and replays its effects on the caller's program."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import dspy

from meshnode.integrations.dspy import failures, program_attributes
from meshnode.integrations.dspy.codec import Classes, decode
from meshnode.integrations.dspy.signatures import signature_from_data
from meshnode.integrations.dspy.structure import (
    classes_of,
    held_models,
    named_predictors,
    submodules,
)


@dataclass
class ForwardResult:
    """A completed forward call, deserialized into DSPy objects.

    history: LM history entries, each with the modules that made the call. changes: serialized changes to the program.
    """

    trace: list[tuple[Any, Any, Any]]
    usage: list[tuple[str, dict[str, Any]]]
    history: list[tuple[dict[str, Any], list[Any]]]
    prediction: Any
    error: Exception | None
    changes: Any = None
    events: Sequence[Mapping[str, Any]] = ()

    def replay(self, module: Any) -> None:
        """Apply the trace, usage, history and attribute changes as a local run would have."""
        if self.changes:
            program_attributes.put_all(module, self.changes, classes_of(module))
        trace = dspy.settings.trace
        if trace is not None and dspy.settings.max_trace_size > 0:
            for step in self.trace:
                if len(trace) >= dspy.settings.max_trace_size:
                    trace.pop(0)
                trace.append(step)
        if dspy.settings.usage_tracker is not None:
            for model, entry in self.usage:
                dspy.settings.usage_tracker.add_usage(model, entry)
        if self.history and not dspy.settings.disable_history:
            before = list(dspy.settings.caller_modules or [])
            for entry, callers in self.history:
                own = [part.lm for part in reversed([module, *callers]) if getattr(part, "lm", None)]
                candidates = [*own, dspy.settings.lm, *held_models(module)]
                named = [lm for lm in candidates if getattr(lm, "model", None) == entry.get("model")]
                lm = next(iter(named or own), None)
                with dspy.context(caller_modules=before + callers):
                    dspy.BaseLM.update_history(lm or dspy.settings.lm or _NULL_HISTORY, {**entry, "response": None})


def read(module: Any, reply: Mapping[str, Any], near: Iterable[str] = ()) -> ForwardResult:
    """Decode a reply into DSPy objects bound to the module's predictors. A malformed reply may raise anything."""
    classes = classes_of(module)
    predictors = named_predictors(module)
    signature_of = _signatures(module)

    def decode_value(value: Any) -> Any:
        return decode(value, classes, signature_of, strict=False)

    trace = []
    for name, like, inputs, outputs in reply["trace"]:
        # A predictor created at run time must stay distinct from the program's own.
        if name is not None:
            predictor = predictors[name]
        else:
            predictor = copy.copy(predictors[like]) if type(like) is str else _new_predictor(like, classes)
        trace.append((predictor, decode_value(inputs), decode_value(outputs)))
    parts = submodules(module)
    history = [(dict(entry), [parts[index] for index in indices[1:]]) for entry, indices in reply["history"]]
    usage = [(str(model), dict(entry)) for model, entry in reply["usage"]]
    error = None if reply["error"] is None else failures.rebuild(reply["error"], module, classes, near)
    prediction = decode_value(reply["prediction"]) if reply["place"] is None else trace[reply["place"]][2]
    return ForwardResult(trace, usage, history, prediction, error, reply.get("changed"), reply.get("events", ()))


def _new_predictor(signature: Any, classes: Classes) -> Any:
    return dspy.Predict(signature_from_data(signature, classes))


def _signatures(module: Any) -> Callable[[Any], Any]:
    predictors = named_predictors(module)

    def signature_of(name: Any) -> Any:
        predictor = predictors.get(name)
        return None if predictor is None else predictor.signature

    return signature_of


class _NullHistory:
    """Discards history when the caller has no model."""

    @property
    def history(self) -> list[Any]:
        return []


_NULL_HISTORY = _NullHistory()
