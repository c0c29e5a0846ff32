"""Lowers a request's output limit in any API format."""

from __future__ import annotations

import re
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.json_bodies import with_fields
from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.request_types import Call
from meshnode.models.translation.reasoning import BUDGETS

MIN_OUTPUT_TOKENS = 16  # the Responses API rejects less

_FLAT = ("max_tokens", "max_completion_tokens", "max_output_tokens")
_NESTED = {
    "generationConfig": "maxOutputTokens",
    "inferenceConfig": "maxTokens",
    "options": "num_predict",
    "parameters": "max_new_tokens",
}
_THINKING_BUDGET = re.compile(rb'"budget_tokens"\s*:\s*(\d{1,9})')
_EFFORT = re.compile(rb'"(?:reasoning_)?effort"\s*:\s*"([a-z]+)"')


def least_output(call: Call) -> int:
    """Return the lowest output limit that a server accepts. Anthropic's must exceed the budget for thinking."""
    thinking = _THINKING_BUDGET.search(call.options)
    return MIN_OUTPUT_TOKENS + (int(thinking[1]) if thinking else 0)


def thinking_tokens(call: Call, *, is_claude: bool) -> int:
    """Return the output tokens that a request sets aside for reasoning.

    Translation for Claude turns an effort into a budget of at most half the limit, which must not shrink.
    """
    if is_claude and call.form != "messages" and (effort := _EFFORT.search(call.options)):
        return 2 * BUDGETS.get(effort[1].decode(), 0)
    return least_output(call) - MIN_OUTPUT_TOKENS


def has_output_limit_field(call: Call, profile: RequestProfile) -> bool:
    """Return whether a request has an output limit, or a format in which it can be given one."""
    if profile.max_output is not None:
        return profile.max_output > 0
    if call.form == "gemini":
        return "generation_config" not in call.fields
    return call.form in ("chat", "responses") or b'"num_predict"' in call.options


def with_output_limit(call: Call, tokens: int, *, is_openai: bool) -> Call:
    """Return the request with a lower output limit. It gains one only in a format that is known to have the field.

    is_openai: its model takes `max_completion_tokens`, and may reject `max_tokens`.
    """
    changes: dict[str, Any] = {}
    for name in _FLAT:
        if isinstance(limit := _decoded(call, name), int | float):
            changes[name] = int(min(limit, tokens)) if limit > 0 else tokens
    for name, inner in _NESTED.items():
        if isinstance(outer := _decoded(call, name), dict) and outer.get(inner) is not None:
            changes[name] = {**outer, inner: tokens}
    if not changes:
        if call.form == "gemini" and "generation_config" not in call.fields:
            changes["generationConfig"] = {**(_decoded(call, "generationConfig") or {}), "maxOutputTokens": tokens}
        elif call.form == "responses":
            changes["max_output_tokens"] = tokens
        elif call.form == "chat":
            changes["max_completion_tokens" if is_openai else "max_tokens"] = tokens
    return msgspec.structs.replace(call, body=with_fields(call.body, changes))


def _decoded(call: Call, name: str) -> Any:
    try:
        return msgspec.json.decode(call.fields.get(name, b"null"))
    except UNDECODABLE:
        return None
