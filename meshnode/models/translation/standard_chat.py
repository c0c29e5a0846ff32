"""Reduces a translated request from extended chat to the chat completions that compatible servers accept."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.translation.content import messages_of, parts_of, text_of, without
from meshnode.models.translation.failures import reading_request
from meshnode.models.translation.fields import unsupported
from meshnode.models.translation.reasoning import effort_of

#: Fields that the translation adds, and that are removed again if the server rejects them by name.
OPTIONAL_FIELDS = ("reasoning_content", "reasoning_effort", "service_tier", "stream_options", "verbosity")


@reading_request()
def to_standard_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request without extensions."""
    payload = without(body, ("thinking", "cache_control", "max_completion_tokens"))
    if "max_completion_tokens" in body:
        # Some servers silently ignore the newer name, whereas those that require it say so.
        payload["max_tokens"] = body["max_completion_tokens"]
    if effort := effort_of(body.get("thinking") or {}):
        payload.setdefault("reasoning_effort", effort)
    if tools := body.get("tools"):
        payload["tools"] = [without(tool, ["cache_control"]) for tool in tools]
    messages: list[dict[str, Any]] = []
    media: list[dict[str, Any]] = []  # tool messages hold only text, so their media follows in a user message
    for given in body["messages"]:
        message = without(given, ("thinking_blocks", "cache_control"))
        parts = [_part(part) for part in parts_of(message.get("content"))]
        attached = [part for part in parts if part["type"] != "text"]
        if message["role"] == "tool":
            message["content"] = text_of(parts) or ("The result is attached below." if attached else "")
            if attached:
                media += [{"type": "text", "text": f"Result of tool call {message['tool_call_id']}:"}, *attached]
        else:
            if media:
                messages.append({"role": "user", "content": media})
                media = []
            message["content"] = parts if attached else text_of(parts) or (None if "tool_calls" in message else "")
        if message["role"] == "system" and not attached and messages and messages[-1]["role"] == "system":
            messages[-1]["content"] += "\n\n" + message["content"]  # many chat templates allow only one
        else:
            messages.append(message)
    payload["messages"] = [*messages, {"role": "user", "content": media}] if media else messages
    return payload


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    if part["type"] == "file" and part["file"]["file_data"].startswith(("http:", "https:")):
        raise unsupported("messages", "a file URL", "send the file inline")
    return without(part, ["cache_control"])


def with_completion_tokens(request: Mapping[str, Any]) -> dict[str, Any]:
    """Rename `max_tokens`, as OpenAI's reasoning models require. A limit under the newer name takes precedence."""
    renamed = without(request, ["max_tokens"])
    return {"max_completion_tokens": request["max_tokens"], **renamed} if "max_tokens" in request else renamed


def without_named(request: dict[str, Any], error: bytes) -> dict[str, Any] | None:
    """Return the request without the optional fields that an error response names, or None if that changes nothing."""
    named = [name for name in OPTIONAL_FIELDS if name.encode() in error]
    adapted = {**without(request, named), "messages": [without(message, named) for message in request["messages"]]}
    return None if adapted == request else adapted


def without_late_system(request: dict[str, Any]) -> dict[str, Any]:
    """Leave one system message at the start, as the chat templates of Qwen and others require.

    Later ones become user text in place. Moving them to the start would change the prefix that the server has cached.
    A malformed request is returned unchanged, for the server to reject.
    """
    try:
        with reading_request():
            return {**request, "messages": _with_one_system(messages_of(request))}
    except InvalidInput:
        return request


def _with_one_system(given: list[dict[str, Any]]) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = []
    notes: list[Any] = []  # the content of late system messages, which must not separate a tool call from its result

    def add(role: str, content: Any) -> None:
        if messages and messages[-1]["role"] == role:  # some templates require alternating roles
            parts = [*parts_of(messages[-1].get("content")), *parts_of(content)]
            is_text = all(part["type"] == "text" for part in parts)
            messages[-1] = {**messages[-1], "content": text_of(parts) if is_text else parts}
        else:
            messages.append({"role": role, "content": content})

    for message in given:
        if message["role"] in ("system", "developer"):
            if all(one["role"] == "system" for one in messages):
                add("system", message["content"])
            else:
                notes.append(message["content"])
            continue
        if notes and message["role"] != "tool":
            if message["role"] == "user":
                notes.append(message["content"])
            for content in notes:
                add("user", content)
            notes = []
            if message["role"] == "user":
                continue
        messages.append(message)
    for content in notes:
        add("user", content)
    return messages
