"""Serializes DSPy settings (`dspy.context(…)`, `dspy.configure(…)`) for a remote call.

Models, adapters, traces and usage are handled elsewhere. This covers a few simple built-in settings and user-defined
ones such as `dspy.context(tenant="acme")`.
"""

from __future__ import annotations

from typing import Any

import dspy

from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.codec import Classes, NotSerializable, decode, encode

#: Built-in settings that are sent separately, returned after the call, or only relevant to the caller.
_HANDLED_ELSEWHERE = frozenset({
    "lm", "adapter", "rm", "trace", "callbacks", "send_stream", "stream_listeners", "disable_history", "track_usage",
    "usage_tracker", "caller_predict", "caller_modules", "branch_idx", "max_trace_size", "max_history_size",
    "max_errors", "num_threads", "provide_traceback", "mesh_recording",
})  # fmt: skip
#: DSPy's defaults, which need not be sent.
_DEFAULTS = {"async_max_workers": 8, "allow_tool_async_sync_conversion": False, "warn_on_type_mismatch": True}
#: Never accepted from another host: it controls where model-generated code runs.
_FORBIDDEN = "interpreter_factory"


def describe(classes: Classes) -> dict[str, Any]:
    """Serialize the current settings that a node needs. Raises NotSerializable if one is not serializable."""
    encoded = {}
    for name, value in _changed().items():
        if name == _FORBIDDEN:
            raise NotSerializable(f"the setting {name}")
        encoded[name] = encode(value, classes, name=f"the setting {name}")
    return encoded


def changed_names() -> list[str]:
    """Return the current settings, besides the model, that may change what a program does."""
    built_in = [name for name in ("adapter", "rm") if dspy.settings.get(name) is not None]
    return sorted([*built_in, *_changed()])


def _changed() -> dict[str, Any]:
    defaults = {**_DEFAULTS, _FORBIDDEN: None}
    return {
        name: value
        for name, value in dspy.settings.copy().items()
        if not (name in _HANDLED_ELSEWHERE or name.startswith("_") or (name in defaults and value == defaults[name]))
    }


def read(given: Any, classes: Classes) -> dict[str, Any]:
    """Deserialize a call's settings. Raises InvalidInput for one that cannot be set remotely."""
    if type(given) is not dict or not all(type(name) is str and name.isidentifier() for name in given):
        raise InvalidInput("a call's settings must be an object keyed by name")
    if refused := sorted(
        name for name in given if name in _HANDLED_ELSEWHERE or name == _FORBIDDEN or name.startswith("_")
    ):
        raise InvalidInput(f"settings not allowed in a remote call: {', '.join(refused)}")
    return {name: decode(value, classes) for name, value in given.items()}
