"""Records what one call of a DSPy program does: its trace, usage, LM history and failures."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import dspy
from dspy.utils import BaseCallback

from channels.text import readable
from meshnode import usage
from meshnode.core.text.redaction import redacted_message, register_secret
from meshnode.integrations.dspy import failures, program_attributes
from meshnode.integrations.dspy.callback_events import EventRecorder
from meshnode.integrations.dspy.codec import Classes, encode_lossy
from meshnode.integrations.dspy.internals import UsageTracker
from meshnode.integrations.dspy.signatures import signature_as_data_lossy
from meshnode.integrations.dspy.structure import named_predictors, submodules
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.requests import OBSERVER_SETTING
from meshnode.integrations.dspy_provider import SETTING
from meshnode.programs.tasks.observation import current_observer
from meshnode.programs.tasks.ownership import current_owner

_MAX_TEXT_CHARS = 200_000  # maximum characters per string in the LM history


class MetricsUsageTracker(UsageTracker):
    """A DSPy usage tracker that also updates the node's metrics. Cache hits are not counted.

    `dspy.Parallel` gives each of its threads a copy.
    """

    def __init__(self) -> None:
        super().__init__()
        self._run = usage.counted_also.get()

    def add_usage(self, lm: str, usage_entry: dict[str, Any]) -> None:
        """Record one successful request."""
        prompt, completion = (usage_entry.get(name) or 0 for name in ("prompt_tokens", "completion_tokens"))
        usage.count(lm, prompt_tokens=prompt, completion_tokens=completion, run=self._run)
        super().add_usage(lm, usage_entry)

    def add_cost(self, lm: str, money: int) -> None:
        """Record the cost of one billed attempt in nanodollars, which its tokens alone do not determine."""
        if (tally := usage.counted_also.get() or self._run) is not None:
            tally.add([usage.Use(readable(lm), priced=1, money=money)])


class FailureCallback(BaseCallback):
    """Counts model requests that failed after all of DSPy's retries.

    endpoint: that of the last failed model. called_tool: whether a tool ran, in which case the run must not be retried.
    """

    def __init__(self) -> None:
        self._in_flight: dict[str, Any] = {}
        self._run = usage.counted_also.get()
        self.endpoint = ""
        self.called_tool = False

    def on_lm_start(self, call_id: str, instance: Any, inputs: dict[str, Any]) -> None:
        """Track the request and register its API key for redaction."""
        del inputs
        register_secret(getattr(instance, "kwargs", {}).get("api_key"))
        self._in_flight[call_id] = instance

    def on_lm_end(self, call_id: str, outputs: dict[str, Any] | None, exception: Exception | None = None) -> None:
        """Count the request if it failed."""
        del outputs
        lm = self._in_flight.pop(call_id, None)
        if exception is not None:
            self.endpoint = failures.endpoint_fingerprint(lm)
            model, why = str(getattr(lm, "model", type(lm).__name__)), f"{type(exception).__name__}: {exception}"
            usage.count(model, error=why, run=self._run)

    def on_tool_start(self, call_id: str, instance: Any, inputs: dict[str, Any]) -> None:
        """Record that a tool was called."""
        del call_id, instance, inputs
        self.called_tool = True


def _callbacks_of_user(original: Callable[[Any], Any], instance: Any) -> Any:
    """Notify a `FailureCallback` of a tool directly. Any callback changes the traceback that ReAct shows the model."""
    callbacks = original(instance)
    if not isinstance(instance, dspy.Tool):
        return callbacks
    for callback in callbacks:
        if isinstance(callback, FailureCallback):
            callback.called_tool = True
    return [callback for callback in callbacks if not isinstance(callback, FailureCallback)]


hooks.install(table.TOOL_TRACEBACKS)


class Recording:
    """The record of one run: outcome, trace, usage, LM history and changed attributes.

    before: the program before the run, or None if changes need not be sent back.
    """

    def __init__(self, module: Any, classes: Classes, before: Any = None) -> None:
        self._before = before
        self.prediction: Any = None
        self.error: Exception | None = None
        self._module = module
        self._classes = classes
        self.trace: list[Any] = []
        self._usage = MetricsUsageTracker()
        self._failures = FailureCallback()
        self._history: list[Any] = []
        self.events: EventRecorder | None = None

    def context(self, settings: Mapping[str, Any]) -> Any:
        """Return the DSPy settings under which the run is recorded."""
        callbacks = [*_callbacks_with(self._failures), *filter(None, [self.events])]
        recording = {"usage_tracker": self._usage, "callbacks": callbacks, "mesh_recording": self}
        if (observer := current_observer.get()) is not None:
            recording[OBSERVER_SETTING] = observer
        return dspy.context(**settings, trace=self.trace, **recording, **{SETTING: current_owner()})

    @property
    def usage(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the usage of each model call, by model name."""
        return [(lm, entry) for lm, entries in self._usage.usage_data.items() for entry in entries]

    def reply(self) -> dict[str, Any]:
        """Serialize the recording. "absent" lists unserializable values; "trouble" means retry on another host."""
        predictors = named_predictors(self._module)
        names = {id(predictor): name for name, predictor in predictors.items()}

        def predictor_of(signature: Any) -> str | None:
            return failures.predictor_of(signature, self._module)

        absent: list[str] = []

        def encoded(value: Any, name: str) -> Any:
            return encode_lossy(value, self._classes, predictor_of, name, absent)

        trace = []
        for predictor, inputs, outputs in self.trace:
            name = names.get(id(predictor))
            like: Any = predictor_of(predictor.signature) if name is None else None
            if name is None and like is None:
                like = signature_as_data_lossy(predictor.signature, self._classes)
            trace.append([name, like, encoded(inputs, "trace.inputs"), encoded(outputs, "trace.outputs")])
        index = next((i for i, step in enumerate(self.trace) if step[2] is self.prediction), None)
        reply = {
            "prediction": encoded(self.prediction, "prediction") if index is None else None,
            "place": index,  # the trace step whose output is the prediction object
            "trace": trace,
            "usage": [[lm, _plain(entry)] for lm, entry in self.usage],
            "history": self._encode_history(),
            "error": failures.describe(self.error, self._module, self._classes) if self.error else None,
        }
        if self.events is not None:
            reply["events"] = self.events.events
        if self._before is not None:
            changed, lost = program_attributes.as_data(
                program_attributes.changed_by_run(self._before, self._module), self._classes
            )
            absent += lost
            if changed:
                reply["changed"] = changed
        if absent:
            reply["absent"] = absent
        if self.error is not None and failures.is_host_specific(self.error) and not self._failures.called_tool:
            reply |= {
                "trouble": f"{type(self.error).__name__}: {redacted_message(self.error)}",
                "asked": self._failures.endpoint,
            }
        return reply

    def remember(self, entry: dict[str, Any]) -> None:
        """Record one model call and the modules that made it."""
        if not dspy.settings.disable_history:
            self._history.append((entry, list(dspy.settings.caller_modules or [])))

    def _encode_history(self) -> list[Any]:
        indices = {id(module): index for index, module in enumerate(submodules(self._module))}
        names = ("prompt", "messages", "kwargs", "outputs", "usage", "cost", "timestamp", "uuid", "model",
                 "response_model", "model_type")  # fmt: skip
        return [
            [
                {name: _plain(entry.get(name)) for name in names},
                [indices[id(module)] for module in callers if id(module) in indices],
            ]
            for entry, callers in self._history
        ]


def _recorded(lm: Any) -> Any:
    """Redirect the model's history to the current run, so that worker memory stays bounded."""
    if lm is not None:
        lm.update_history = _remember
    return lm


def _callbacks_with(callback: FailureCallback) -> list[Any]:
    return [*(dspy.settings.get("callbacks") or []), callback]


def _plain(value: Any) -> Any:
    """Convert a value to built-in types for the history, falling back to `str`."""
    if isinstance(value, str):
        return str(value)[:_MAX_TEXT_CHARS]
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    dump = getattr(value, "model_dump", None)
    return _plain(dump()) if callable(dump) else str(value)[:_MAX_TEXT_CHARS]


def _remember(entry: dict[str, Any]) -> None:
    recording = dspy.settings.get("mesh_recording")
    if recording is not None:
        recording.remember(entry)
