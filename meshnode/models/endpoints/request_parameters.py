"""Applies a model's default, forced and dropped parameters and its output limit to requests in any API format.

Parameters are named as in chat completions. Those that another format names differently are converted, and all others
keep their names.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Mapping
from typing import Any

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Answer, Backend, Call, Form

_LIMITS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
_GENERATING: frozenset[Form] = frozenset({"chat", "responses", "messages", "completions", "ollama"})
#: By format, where a chat parameter goes: a field, and optionally a field within that.
_PLACES: Mapping[Form, Mapping[str, tuple[str, ...]]] = {
    "responses": {
        "max_tokens": ("max_output_tokens",),
        "reasoning_effort": ("reasoning", "effort"),
        "verbosity": ("text", "verbosity"),
    },
    "messages": {"reasoning_effort": ("output_config", "effort"), "stop": ("stop_sequences",)},
    "ollama": {
        "max_tokens": ("options", "num_predict"),
        **{name: ("options", name) for name in ("temperature", "top_p", "top_k", "seed", "num_ctx")},
    },
}


def with_parameters(backend: Backend, settings: ModelSettings) -> Backend:
    """Wrap a backend to apply the settings. Without any, return the backend itself."""
    if not (settings.default_params or settings.forced_params or settings.dropped_params or settings.max_output_tokens):
        return backend

    def request(call: Call) -> Awaitable[Answer]:
        if call.form not in _GENERATING and call.form != "embeddings":
            return backend(call)
        body = _Body(call.form, call.fields)
        body.drop(settings.dropped_params)
        if call.form in _GENERATING:
            for name, value in settings.default_params.items():
                if body.get(name) is None:
                    body.set(name, value)
            for name, value in settings.forced_params.items():
                body.set(name, value)
            limit, most = body.get("max_tokens"), settings.max_output_tokens
            if most and isinstance(limit, int) and limit > most:
                body.set("max_tokens", most)
        return backend(msgspec.structs.replace(call, body=encode(body.fields)))

    return request


def without_parameters(call: Call, names: Iterable[str]) -> Call:
    """Remove parameters again from a translated request, since translation adds some."""
    body = _Body(call.form, call.fields)
    body.drop(names)
    return msgspec.structs.replace(call, body=encode(body.fields))


class _Body:
    """A request's fields, addressed by their chat names. Untouched fields keep their bytes."""

    def __init__(self, form: Form, fields: Mapping[str, Any]) -> None:
        self._places = _PLACES.get(form, {})
        self.fields = dict(fields)

    def get(self, name: str) -> Any:
        field, *inner = self._place(name)
        value = self._decoded(field)
        if not inner:
            return value
        return value.get(inner[0]) if isinstance(value, dict) else None

    def set(self, name: str, value: Any) -> None:
        """Set a parameter, or remove it if the value is None."""
        field, *inner = self._place(name)
        if name in _LIMITS:
            self.fields = {key: one for key, one in self.fields.items() if key not in _LIMITS}
        if inner:
            outer = {**outer, inner[0]: value} if isinstance(outer := self._decoded(field), dict) else {inner[0]: value}
            value = {key: one for key, one in outer.items() if one is not None} or None
        if value is None:
            self.fields.pop(field, None)
        else:
            self.fields[field] = [value] if field == "stop_sequences" and isinstance(value, str) else value

    def drop(self, names: Iterable[str]) -> None:
        for name in names:
            self.set(name, None)

    def _place(self, name: str) -> tuple[str, ...]:
        if name in _LIMITS:  # the client's own name for the limit is kept
            name = next((one for one in _LIMITS if self._decoded(one) is not None), "max_tokens")
        return self._places.get(name, (name,))

    def _decoded(self, field: str) -> Any:
        value = self.fields.get(field)
        return msgspec.json.decode(value) if isinstance(value, msgspec.Raw) else value
