"""Recognizes a response that an output limit has cut short, in any vendor's format."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.request_types import Usage

#: An object's reason is the first of these that it has. vLLM adds a `stop_reason` with the caller's stop sequence.
_REASONS = ("finish_reason", "finishReason", "stop_reason", "stopReason", "done_reason", "completionReason", "reason")
#: The fields that lead to a reason. None of them leads to a tool's arguments, which may have the same names.
_HOLDERS = (
    "choices", "candidates", "results", "outputs", "generations", "delta", "response", "details", "incomplete_details",
)  # fmt: skip
_AT_LIMIT = frozenset({"length", "max_tokens", "max_output_tokens"})
_MAX_DEPTH = 2
_MAX_OVERRUN = 16  # tokens that a server may count beyond a limit that it has applied


def states_limit(payloads: list[dict[str, Any]]) -> bool:
    """Return whether a response, or one of a stream's events, names a limit as the reason for its end."""
    return any(reason.lower() in _AT_LIMIT for reason in _reasons(payloads))


def is_cut_short(sent: RequestProfile, payloads: list[dict[str, Any]], usage: Usage | None) -> bool:
    """Return whether a response has ended at its request's output limit."""
    assert sent.max_output is not None, "only a request with a limit can be cut"
    if usage is not None:
        is_beyond_limit = not usage.estimated and usage.completion > (sent.max_output + _MAX_OVERRUN) * sent.choices
        if is_beyond_limit and payloads and not sent.has_tools:
            return states_limit(payloads)  # the server has ignored the limit, or exempts reasoning from it
        # vLLM reports a cut tool call as complete. The count is a total, all of which may belong to one choice.
        if usage.completion >= sent.max_output * (1 if sent.has_tools else sent.choices):
            return True
        if not usage.estimated and 0 < usage.completion < sent.max_output // 2:
            return False  # if it names a limit, that is the model's own, such as its context window
    return states_limit(payloads)


def _reasons(value: Any, depth: int = 0) -> Iterator[str]:
    holders = value if isinstance(value, list) else [value]
    for holder in holders:
        if not isinstance(holder, dict):
            continue
        reason = next((holder[name] for name in _REASONS if name in holder), None)
        if isinstance(reason, str):
            yield reason
        if depth < _MAX_DEPTH:
            for name in holder.keys() & _HOLDERS:
                yield from _reasons(holder[name], depth + 1)
