"""Translates Anthropic Messages requests to OpenAI chat completions, and the responses back."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.models.translation.chat_to_anthropic import tool_call
from meshnode.models.translation.content import messages_of, names, parts_of, without

_KNOWN = names(
    "messages model max_tokens system stop_sequences temperature top_p stream metadata tools tool_choice thinking "
    "output_config service_tier cache_control container context_management"
)
_STOP_REASONS = {"length": "max_tokens", "tool_calls": "tool_use", "content_filter": "refusal"}
_ERROR_TYPES = {
    400: "invalid_request_error",
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    529: "overloaded_error",
}
_CHOICES = {"auto": "auto", "any": "required", "none": "none"}


def to_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Messages request to a chat request. Raises InvalidInput for unsupported features."""
    messages: list[dict[str, Any]] = []
    if system := body.get("system"):
        text = system if isinstance(system, str) else "\n\n".join(str(part.get("text")) for part in parts_of(system))
        messages.append({"role": "system", "content": text})
    for message in messages_of(body):
        messages += _messages(message)
    payload = {**without(body, _KNOWN), "model": body.get("model"), "messages": messages}
    if body.get("max_tokens") is not None:
        payload["max_completion_tokens"] = body["max_tokens"]
    for name in ("temperature", "top_p", "stream"):
        if body.get(name) is not None:
            payload[name] = body[name]
    if body.get("stream"):
        payload["stream_options"] = {"include_usage": True}
    if stop := body.get("stop_sequences"):
        payload["stop"] = stop
    if tools := body.get("tools"):
        payload["tools"] = [_tool(tool) for tool in tools]
    if choice := body.get("tool_choice"):
        named = {"type": "function", "function": {"name": choice.get("name")}}
        payload["tool_choice"] = named if choice.get("type") == "tool" else _CHOICES.get(choice.get("type"), "auto")
        if choice.get("disable_parallel_tool_use"):
            payload["parallel_tool_calls"] = False
    config = body.get("output_config") or {}
    if (wanted := config.get("format") or {}).get("type") == "json_schema":
        schema = {"name": "answer", "schema": wanted.get("schema"), "strict": True}
        payload["response_format"] = {"type": "json_schema", "json_schema": schema}
    return payload


def _messages(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Convert one message. Each tool result in it becomes a separate chat message."""
    role = message.get("role")
    parts: list[dict[str, Any]] = []
    calls: list[dict[str, Any]] = []
    results: list[dict[str, Any]] = []
    for block in parts_of(message.get("content")):
        match block.get("type"):
            case "text":
                parts.append({"type": "text", "text": block.get("text", "")})
            case "image":
                parts.append({"type": "image_url", "image_url": {"url": _address(block.get("source") or {})}})
            case "document":
                parts.append({"type": "file", "file": {"file_data": _address(block.get("source") or {})}})
            case "tool_use":
                calls.append(tool_call(str(block.get("id")), str(block.get("name")), block.get("input") or {}))
            case "tool_result":
                text = "".join(str(part.get("text", "")) for part in parts_of(block.get("content")))
                results.append({"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": text})
            case "thinking" | "redacted_thinking":
                pass  # only meaningful to the model that produced it
            case kind:
                raise InvalidInput(f"messages: this model accepts text, images, files and tools, but not {kind}")
    payload: dict[str, Any] = {"role": role, "content": _plain(parts)}
    if calls:
        payload["tool_calls"] = calls
    return [*results, payload] if parts or calls else results


def _plain(parts: list[dict[str, Any]]) -> Any:
    """Collapse text-only parts to a string, which some servers require."""
    if all(part["type"] == "text" for part in parts):
        return "".join(part["text"] for part in parts) or None
    return parts


def _address(source: Mapping[str, Any]) -> str:
    if source.get("type") == "base64":
        return f"data:{source.get('media_type')};base64,{source.get('data')}"
    return str(source.get("url"))


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if "input_schema" not in tool:
        raise InvalidInput(
            f"tools: {tool.get('name')!r} runs at Anthropic; this model only accepts tools with input_schema"
        )
    function: dict[str, Any] = {"name": tool.get("name"), "parameters": tool["input_schema"]}
    if tool.get("description"):
        function["description"] = tool["description"]
    return {"type": "function", "function": function}


def from_chat(response: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat completion to a Messages response."""
    choice = (response.get("choices") or [{}])[0]
    message = choice.get("message") or {}
    content: list[dict[str, Any]] = []
    if thoughts := message.get("reasoning_content") or message.get("reasoning"):
        content.append({"type": "thinking", "thinking": thoughts, "signature": ""})
    if text := message.get("content"):
        content.append({"type": "text", "text": text})
    for call in message.get("tool_calls") or ():
        function = call.get("function") or {}
        content.append(
            {"type": "tool_use", "id": call.get("id"), "name": function.get("name"), "input": _input(function)}
        )
    return {
        "id": _identity(response),
        "type": "message",
        "role": "assistant",
        "model": response.get("model"),
        "content": content,
        "stop_reason": stop_reason(choice.get("finish_reason")),
        "stop_sequence": None,
        "usage": usage(response.get("usage") or {}),
    }


def _input(function: Mapping[str, Any]) -> Any:
    try:
        return msgspec.json.decode(function.get("arguments") or "{}")
    except UNDECODABLE:
        return {}  # the model produced invalid JSON; let the tool report the error


def stop_reason(reason: Any) -> str:
    """Convert a chat `finish_reason` to a Messages `stop_reason`."""
    return _STOP_REASONS.get(str(reason), "end_turn")


def usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Convert usage to the Messages format, where input tokens exclude cached tokens."""
    cached = (payload.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
    return {
        "input_tokens": max(0, (payload.get("prompt_tokens") or 0) - cached),
        "output_tokens": payload.get("completion_tokens") or 0,
        "cache_read_input_tokens": cached,
        "cache_creation_input_tokens": 0,
    }


def error_body(status: int, message: str) -> dict[str, Any]:
    """Build an error body in Anthropic's format."""
    return {"type": "error", "error": {"type": _ERROR_TYPES.get(status, "api_error"), "message": message}}


def _identity(response: Mapping[str, Any]) -> str:
    return f"msg_{response.get('id') or uuid.uuid4().hex}"


class MessagesOfChat:
    """Translates streamed chat chunks to Messages events."""

    def __init__(self) -> None:
        self._begun = False
        self._block = -1
        self._kind = ""  # of the open block: "text", "thinking", or "tool 0"; empty: none is open
        self._reason: Any = None
        self._usage: dict[str, Any] = {}

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the events for one chunk."""
        if error := event.get("error"):
            message = str(error.get("message") if isinstance(error, dict) else error)
            return [{"type": "error", "error": {"type": "api_error", "message": message}}]
        payload: list[dict[str, Any]] = []
        if not self._begun:
            self._begun = True
            begun = {**from_chat({**event, "choices": []}), "stop_reason": None}
            payload.append({"type": "message_start", "message": begun})
        if event.get("usage"):
            self._usage = event["usage"]
        for choice in event.get("choices") or ():
            delta = choice.get("delta") or {}
            if thoughts := delta.get("reasoning_content") or delta.get("reasoning"):
                payload += self._open("thinking", {"type": "thinking", "thinking": "", "signature": ""})
                payload.append(self._delta({"type": "thinking_delta", "thinking": thoughts}))
            if text := delta.get("content"):
                payload += self._open("text", {"type": "text", "text": ""})
                payload.append(self._delta({"type": "text_delta", "text": text}))
            for call in delta.get("tool_calls") or ():
                function = call.get("function") or {}
                kind = f"tool {call.get('index', 0)}"
                block = {"type": "tool_use", "id": call.get("id"), "name": function.get("name"), "input": {}}
                payload += self._open(kind, block)
                if arguments := function.get("arguments"):
                    payload.append(self._delta({"type": "input_json_delta", "partial_json": arguments}))
            self._reason = choice.get("finish_reason") or self._reason
        return payload

    def end(self) -> list[dict[str, Any]]:
        """Return the closing events, with the final token usage."""
        delta = {"stop_reason": stop_reason(self._reason), "stop_sequence": None}
        return [
            *self._close(),
            {"type": "message_delta", "delta": delta, "usage": usage(self._usage)},
            {"type": "message_stop"},
        ]

    def _open(self, kind: str, block: dict[str, Any]) -> list[dict[str, Any]]:
        if kind == self._kind:
            return []
        payload = self._close()
        self._kind, self._block = kind, self._block + 1
        return [*payload, {"type": "content_block_start", "index": self._block, "content_block": block}]

    def _close(self) -> list[dict[str, Any]]:
        if not self._kind:
            return []
        self._kind = ""
        return [{"type": "content_block_stop", "index": self._block}]

    def _delta(self, delta: dict[str, Any]) -> dict[str, Any]:
        return {"type": "content_block_delta", "index": self._block, "delta": delta}
