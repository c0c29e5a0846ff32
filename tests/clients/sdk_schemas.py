"""Validates requests against the types in the vendors' SDKs, so that the stub servers do not share our assumptions."""

from __future__ import annotations

import json
import types
from collections.abc import Mapping
from functools import cache
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from anthropic.types import message_create_params as stable_message_params
from anthropic.types.beta import message_create_params
from google.genai import types as google
from openai.types.chat import completion_create_params
from openai.types.responses import response_create_params
from typing_extensions import is_typeddict

_hints = cache(get_type_hints)
#: Accepted by servers although the SDKs omit them: extensions of compatible servers, and options of older models.
_EXTRA_FIELDS = {"stream", "reasoning_content", "extra_content", "temperature", "top_p", "top_k"}
_GEMINI = {
    "contents": google.Content,
    "systemInstruction": google.Content,
    "generationConfig": google.GenerationConfig,
    "tools": google.Tool,
    "toolConfig": google.ToolConfig,
}


def validate(protocol: str, body: dict[str, Any]) -> None:
    """Raise ValueError if a request has an unknown field or a value of the wrong type."""
    if protocol == "gemini":
        for name, value in body.items():
            if name not in _GEMINI:
                raise ValueError(f"unknown field request.{name}")
            for one in value if isinstance(value, list) else [value]:
                _GEMINI[name].model_validate_json(json.dumps(one))
        return
    schema = {
        "chat": completion_create_params.CompletionCreateParamsBase,
        "messages": message_create_params.MessageCreateParamsBase,
        "responses": response_create_params.ResponseCreateParamsBase,
    }[protocol]
    if problem := _mismatch(body, schema, "request"):
        raise ValueError(problem)


def request_fields(api: str) -> set[str]:
    """Return the body fields of an API's stable version."""
    schema = {
        "chat": completion_create_params.CompletionCreateParamsBase,
        "messages": stable_message_params.MessageCreateParamsBase,
        "responses": response_create_params.ResponseCreateParamsBase,
    }[api]
    return set(schema.__annotations__) - {"user_profile_id", "workspace_id"}  # sent as headers


def _mismatch(value: Any, expected: Any, path: str) -> str | None:
    origin, arguments = get_origin(expected), get_args(expected)
    if origin in (Union, types.UnionType):
        problems = [_mismatch(value, option, path) for option in arguments]
        return max(problems, key=len) if all(problems) else None
    if is_typeddict(expected) and isinstance(value, dict):
        fields = _hints(expected)
        problems = (
            _mismatch(value[name], fields[name], f"{path}.{name}") if name in fields else f"unknown field {path}.{name}"
            for name in sorted(value.keys() - _EXTRA_FIELDS, key=lambda name: name not in ("type", "role"))
        )
        return next(filter(None, problems), None)
    if origin is Literal:
        valid = value in arguments
    elif origin in (dict, Mapping) or is_typeddict(expected):
        valid = isinstance(value, dict)
    elif origin is not None:
        if valid := isinstance(value, list):
            return next(filter(None, (_mismatch(one, arguments[0], f"{path}[]") for one in value)), None)
    else:
        valid = expected is Any or isinstance(value, (int, float) if expected is float else expected)
    return None if valid else f"invalid {path}"
