"""Records the callback events of a remote forward, and replays them to the caller's callbacks, such as MLflow's.

Events form a tree, which is replayed depth first, so concurrent calls appear one after another under their parent. A
callback receives the caller's own modules, models and tools. Only the timing differs from a local run.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import dspy
from dspy.utils import BaseCallback

from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import current_redaction
from meshnode.errors import MeshError
from meshnode.integrations.dspy import failures, internals
from meshnode.integrations.dspy.codec import TOOL, Classes, decode, encode_lossy
from meshnode.integrations.dspy.lm_serialization import CONNECTION
from meshnode.integrations.dspy.signatures import signature_as_data_lossy, signature_from_data
from meshnode.integrations.dspy.structure import classes_of, held_models, submodules
from meshnode.integrations.dspy_patches import hooks, table

log = get_logger("meshnode.dspy")

KINDS = ("module", "lm", "adapter_format", "adapter_parse", "tool")
_TYPED = "~callback"  # marks a value that the codec does not know


def global_callbacks() -> list[Any]:
    """Return the callbacks that observe every program in this context."""
    return [*internals.registered_callbacks(), *(dspy.settings.callbacks or [])]


def inner_handlers(callbacks: list[Any]) -> dict[str, str]:
    """Return the kind of each event inside a program that these callbacks handle, with the name of one handler."""
    return {
        name.removeprefix("on_").rpartition("_")[0]: f"{type(callback).__name__}.{name}"
        for callback in callbacks
        for name, does_nothing in vars(BaseCallback).items()
        if name.startswith("on_") and not name.startswith(("on_evaluate", "on_compile"))
        if getattr(type(callback), name, does_nothing) is not does_nothing
    }


class EventRecorder(BaseCallback):
    """Records the events inside one call of `module`. Values are serialized immediately, since a program mutates them.

    events: the outermost ones, each with "kind", "instance", "inputs", "outputs", "error" and "children".
    """

    def __init__(self, module: Any, classes: Classes) -> None:
        self.events: list[dict[str, Any]] = []
        self._module = module
        self._classes = classes
        self._indices = {id(part): index for index, part in enumerate(submodules(module))}
        self._open: dict[str, dict[str, Any]] = {}
        self._has_begun = False
        self._active_call, self._serde = hooks.use(table.CALLBACKS)
        for kind in KINDS:
            setattr(self, f"on_{kind}_start", self._start_handler(kind))
            setattr(self, f"on_{kind}_end", self._end)

    def __deepcopy__(self, _: Any) -> EventRecorder:
        return self  # DSPy copies its settings for its threads

    def _start_handler(self, kind: str) -> Callable[..., None]:
        def start(call_id: str, instance: Any, inputs: dict[str, Any]) -> None:
            if not self._has_begun:  # the program's own call, which the caller's DSPy reports
                self._has_begun = True
                return
            event = {"kind": kind, "instance": self._describe(kind, instance), "inputs": self._encode(inputs)}
            self._open[call_id] = event = {**event, "outputs": None, "error": None, "children": []}
            parent = self._open.get(self._active_call.get())
            (self.events if parent is None else parent["children"]).append(event)

        return start

    def _end(self, call_id: str, outputs: Any, exception: BaseException | None = None) -> None:
        if (event := self._open.pop(call_id, None)) is not None:
            event["outputs"] = self._encode(outputs)
            if isinstance(exception, Exception):
                event["error"] = failures.describe(exception, self._module, self._classes)

    def _describe(self, kind: str, instance: Any) -> dict[str, Any]:
        described: dict[str, Any] = {"type": type(instance).__name__, "index": self._indices.get(id(instance))}
        if kind == "lm":
            described["model"] = str(instance.model)
        elif kind == "tool":
            described |= {"name": instance.name, "desc": instance.desc, "args": self._encode(instance.args)}
        elif described["index"] is None and isinstance(instance, dspy.Predict):
            described["signature"] = signature_as_data_lossy(instance.signature, self._classes)
        return described

    def _encode(self, value: Any) -> Any:
        return current_redaction().data(encode_lossy(self._marked(value), self._classes, None, "event", []))

    def _marked(self, value: Any, depth: int = 0) -> Any:
        """Convert the signatures and typed requests among a call's arguments to data, and drop credentials."""
        if isinstance(value, type) and issubclass(value, dspy.Signature):
            return {_TYPED: "signature", "data": signature_as_data_lossy(value, self._classes)}
        if isinstance(value, dspy.lm15.Request | dspy.lm15.Response):
            kind = "request" if isinstance(value, dspy.lm15.Request) else "response"
            return {_TYPED: kind, "data": getattr(self._serde, f"{kind}_to_dict")(value)}
        if depth < 2 and type(value) is dict:
            hidden = CONNECTION if "api_key" in value else ()
            return {name: self._marked(item, depth + 1) for name, item in value.items() if name not in hidden}
        if depth < 2 and type(value) in (list, tuple):
            return type(value)(self._marked(item, depth + 1) for item in value)
        return value


def replay(events: Sequence[Mapping[str, Any]], module: Any, models: list[Any]) -> None:
    """Deliver recorded events to the global callbacks. models: those that the program may have used."""
    if events and (callbacks := global_callbacks()):
        try:
            _Replay(module, models, callbacks).deliver(events)
        except (MeshError, AttributeError, LookupError, TypeError, ValueError) as error:
            log.warning(f"cannot replay a call's events to DSPy's callbacks: {type(error).__name__}: {error}")


class _Replay:
    def __init__(self, module: Any, models: list[Any], callbacks: list[Any]) -> None:
        self._module = module
        self._classes = classes_of(module)
        self._parts = submodules(module)
        self._models = [lm for lm in (*held_models(module), dspy.settings.lm, *models) if lm is not None]
        self._callbacks = callbacks
        self._active_call, self._serde = hooks.use(table.CALLBACKS)

    def deliver(self, events: Sequence[Mapping[str, Any]]) -> None:
        for event in events:
            kind, call_id = KINDS[KINDS.index(event["kind"])], uuid.uuid4().hex
            instance, inputs = self._instance(kind, event["instance"]), self._decode(event["inputs"])
            outputs = self._decode(event["outputs"])
            error = None if event["error"] is None else failures.rebuild(event["error"], self._module, self._classes)
            for callback in self._callbacks:
                with _logging_errors(callback):
                    getattr(callback, f"on_{kind}_start")(call_id=call_id, instance=instance, inputs=inputs)
            token = self._active_call.set(call_id)
            try:
                self.deliver(event["children"])
            finally:
                self._active_call.reset(token)
                for callback in reversed(self._callbacks):
                    with _logging_errors(callback):
                        getattr(callback, f"on_{kind}_end")(call_id=call_id, outputs=outputs, exception=error)

    def _instance(self, kind: str, described: Mapping[str, Any]) -> Any:
        """Return the caller's own object, or one like it if the program made it while it ran."""
        if described["index"] is not None:
            return self._parts[described["index"]]
        if kind == "lm":
            known = [lm for lm in self._models if lm.model == described["model"]]
            return known[0] if known else dspy.BaseLM(described["model"])
        if kind == "tool":
            return self._classes.get(TOOL + described["name"]) or dspy.Tool(
                lambda: None, described["name"], described["desc"], self._decode(described["args"])
            )
        if "signature" in described:
            return dspy.Predict(signature_from_data(described["signature"], self._classes))
        if kind != "module" and type(dspy.settings.adapter).__name__ == described["type"]:
            return dspy.settings.adapter
        if kind != "module" and described["type"] in ("ChatAdapter", "JSONAdapter", "XMLAdapter"):
            return getattr(dspy, described["type"])()
        return type(str(described["type"]), (dspy.Module if kind == "module" else dspy.ChatAdapter,), {})()

    def _decode(self, value: Any) -> Any:
        return self._unmarked(decode(value, self._classes, strict=False))

    def _unmarked(self, value: Any, depth: int = 0) -> Any:
        if type(value) is dict and value.get(_TYPED) == "signature":
            return signature_from_data(value["data"], self._classes)
        if type(value) is dict and value.get(_TYPED) in ("request", "response"):
            return getattr(self._serde, f"{value[_TYPED]}_from_dict")(value["data"])
        if depth < 2 and type(value) is dict:
            return {name: self._unmarked(item, depth + 1) for name, item in value.items()}
        if depth < 2 and type(value) in (list, tuple):
            return type(value)(self._unmarked(item, depth + 1) for item in value)
        return value


@contextmanager
def _logging_errors(callback: Any) -> Iterator[None]:
    """Log a callback's exception, as DSPy does, so that it cannot fail the program."""
    try:
        yield
    except Exception as error:
        log.warning(f"the callback {type(callback).__name__} raised {type(error).__name__}: {error}")
