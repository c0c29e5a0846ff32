"""Gives a predictor its own prompt format; see `meshnode.programs.prompt_format`.

DSPy has one adapter for all predictors, so a compact predictor is one whose class has been replaced. Copies, pickles
and the results of DSPy's optimizers thus keep the format.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import dspy

from meshnode.core.run_warnings import warn
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.compact_adapter import CompactAdapter
from meshnode.integrations.dspy.compact_stream import FieldStream
from meshnode.integrations.dspy.structure import named_predictors, submodules, tools_of
from meshnode.integrations.dspy.typed_values import classes_in
from meshnode.programs.prompt_format import COMPACT, DEFAULT, PROMPT, RETRIED, UNDER_ADAPTER, WRAPPER

LOCAL_CLASS = "_meshnode_local_class"  # of a remote program's class
REMOTE_CLASS_FOR = "_meshnode_remote_class_for"  # its function that gives the same for another local class
_REASON = "_mesh_not_compact"  # of a prediction; see `format_warnings`


class CompactPredict(dspy.Predict):
    """A `dspy.Predict` with compact prompts. If a response does not parse, it calls again in the default format."""

    def forward(self, **inputs: Any) -> Any:
        """Call the model."""
        if dspy.settings.adapter is not None:
            return _under_own_adapter(super().forward(**inputs))
        try:
            with self._compact_context():
                return super().forward(**inputs)
        except dspy.AdapterParseError:
            with dspy.context(send_stream=None):  # the first response has been streamed already
                return _marked(super().forward(**inputs), RETRIED)

    async def aforward(self, **inputs: Any) -> Any:
        """The async version of `forward`."""
        if dspy.settings.adapter is not None:
            return _under_own_adapter(await super().aforward(**inputs))
        try:
            with self._compact_context():
                return await super().aforward(**inputs)
        except dspy.AdapterParseError:
            with dspy.context(send_stream=None):
                return _marked(await super().aforward(**inputs), RETRIED)

    def dump_state(self, json_mode: bool = True) -> dict[str, Any]:
        """Return the state, in a form that a plain predictor refuses."""
        return {WRAPPER: super().dump_state(json_mode=json_mode)}

    def load_state(self, state: Mapping[str, Any], **options: Any) -> Any:
        """Load a state with its format."""
        super().load_state(state.get(WRAPPER, state), **options)
        if WRAPPER not in state:
            _set_class(self, dspy.Predict)
        return self

    def _compact_context(self) -> Any:
        adapter = CompactAdapter()
        stream = dspy.settings.send_stream
        listeners = [one for one in dspy.settings.stream_listeners or () if one.predict is self]
        if stream is not None and listeners:
            stream = FieldStream(stream, listeners, adapter)
        return dspy.context(adapter=adapter, send_stream=stream)


def format_of(predictor: Any) -> str:
    """Return the name of a predictor's format."""
    return COMPACT if isinstance(predictor, CompactPredict) else DEFAULT


def checked_format(given: Any) -> str:
    """Return the value of a state's key. Raises InvalidInput."""
    if given not in (COMPACT, DEFAULT):
        raise InvalidInput(f"the state's {PROMPT} is {str(given)[:80]!r}; give {COMPACT!r} or {DEFAULT!r}")
    return str(given)


def set_format(module: Any, prompt: str) -> None:
    """Set the format of the predictors that get a search's demos."""
    set_formats(module, dict.fromkeys(dict(module.named_predictors()) or named_predictors(module), prompt))


def set_formats(module: Any, formats: Mapping[str, str]) -> None:
    """Set the formats of predictors by name, except those that `why_not_compact` lists."""
    predictors = named_predictors(module)
    changed = {name: one for name, one in formats.items() if name in predictors and one != format_of(predictors[name])}
    fixed = why_not_compact(module) if COMPACT in changed.values() else {}
    if fixed and fixed.keys() >= formats.keys():
        warn(f"the state is for compact prompts, but the program keeps its format, because {min(fixed.values())}")
    for name, prompt in changed.items():
        if name not in fixed:
            _set_class(predictors[name], CompactPredict if prompt == COMPACT else dspy.Predict)


def why_not_compact(module: Any) -> dict[str, str]:
    """Return the predictors that cannot have the compact format, each with the reason."""
    agents = [one for one in submodules(module) if _class_of(one).__module__.startswith("dspy.") and tools_of(one)]
    with_tools = {id(one) for agent in agents for one in named_predictors(agent).values()}
    found = {}
    for name, predictor in named_predictors(module).items():
        kinds = (kind for field in predictor.signature.fields.values() for kind in classes_in(field.annotation))
        special = [kind for kind in kinds if issubclass(kind, dspy.Type | dspy.History) and kind is not dspy.Reasoning]
        if id(predictor) in with_tools:
            found[name] = "it uses tools"
        elif special:
            found[name] = f"it has a field of the type {special[0].__name__}"
        elif _class_of(predictor) not in (dspy.Predict, CompactPredict):
            found[name] = f"its class is {_class_of(predictor).__name__}, not dspy.Predict"
    return found


def fixed_formats(module: Any) -> dict[str, str]:
    """Like `why_not_compact`, but with all predictors if this process has an adapter."""
    if dspy.settings.adapter is None:
        return why_not_compact(module)
    return dict.fromkeys(named_predictors(module), "DSPy is configured with an adapter")


def format_warnings(trace: Iterable[Any]) -> list[str]:
    """Return the reasons if a run has called compact predictors, but each ended up in another format."""
    reasons = [getattr(outputs, _REASON, "") for one, _, outputs in trace if isinstance(one, CompactPredict)]
    return reasons if all(reasons) else []


def _under_own_adapter(prediction: Any) -> Any:
    adapter = type(dspy.settings.adapter).__name__
    warn(f"the predictor of {', '.join(prediction)} runs under the adapter {adapter}, so its prompt is not compact")
    return _marked(prediction, UNDER_ADAPTER)


def _marked(prediction: Any, reason: str) -> Any:
    setattr(prediction, _REASON, reason)
    return prediction


def _class_of(module: Any) -> type:
    return getattr(type(module), LOCAL_CLASS, type(module))


def _set_class(predictor: Any, kind: type) -> None:
    remote_class_for = getattr(type(predictor), REMOTE_CLASS_FOR, None)
    predictor.__class__ = kind if remote_class_for is None else remote_class_for(kind)
