"""Translates OpenAI chat requests to Anthropic Messages, and the responses back."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode
from meshnode.models.translation.content import (
    CHAT_FIELDS,
    address_of,
    arguments_of,
    data_url,
    messages_of,
    parts_of,
    text_of,
    without,
)

MAX_TOKENS = 4096  # Anthropic requires max_tokens, and all its models accept this value
_FINISHED = {
    "end_turn": "stop",
    "stop_sequence": "stop",
    "pause_turn": "stop",
    "max_tokens": "length",
    "model_context_window_exceeded": "length",
    "tool_use": "tool_calls",
    "refusal": "content_filter",
}
_CHOICES = {"auto": "auto", "required": "any", "none": "none"}


def to_messages(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat request to a Messages request. Raises InvalidInput for unsupported features."""
    if (body.get("n") or 1) != 1:
        raise InvalidInput("n: this model only supports n=1")
    system: list[str] = []
    messages: list[dict[str, Any]] = []
    for message in messages_of(body):
        role = message.get("role")
        if role in ("system", "developer"):
            system.append(text_of(message.get("content")))
            continue
        turn = "assistant" if role == "assistant" else "user"
        blocks = _blocks(message)
        if messages and messages[-1]["role"] == turn:
            messages[-1]["content"] += blocks  # multiple tool results must share one turn
        elif blocks:
            messages.append({"role": turn, "content": blocks})
    payload = without(body, CHAT_FIELDS)
    payload["model"] = body.get("model")
    payload["max_tokens"] = body.get("max_completion_tokens") or body.get("max_tokens") or MAX_TOKENS
    payload["messages"] = messages
    if system:
        payload["system"] = "\n\n".join(system)
    for name in ("temperature", "top_p", "stream"):
        if body.get(name) is not None:
            payload[name] = body[name]
    if payload.get("temperature", 0) > 1:
        payload["temperature"] = 1  # Anthropic's maximum
    if stop := body.get("stop"):
        payload["stop_sequences"] = [stop] if isinstance(stop, str) else stop
    if user := body.get("user"):
        payload["metadata"] = {"user_id": user}
    if tools := body.get("tools"):
        payload["tools"] = [_tool(tool) for tool in tools]
        if choice := _tool_choice(body):
            payload["tool_choice"] = choice
    if config := _output_config(body):
        payload["output_config"] = {**config, **(payload.get("output_config") or {})}
    return payload


def _blocks(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    if message.get("role") == "tool":
        result = text_of(message.get("content"))
        return [{"type": "tool_result", "tool_use_id": message.get("tool_call_id"), "content": result}]
    blocks = [_block(part) for part in parts_of(message.get("content"))]
    for call in message.get("tool_calls") or ():
        name = (call.get("function") or {}).get("name")
        blocks.append({"type": "tool_use", "id": call.get("id"), "name": name, "input": arguments_of(call)})
    return blocks


def _block(part: Mapping[str, Any]) -> dict[str, Any]:
    match part.get("type"):
        case "text" | "refusal":
            return {"type": "text", "text": part.get("text") or part.get("refusal") or ""}
        case "image_url":
            url = address_of(part)
            return {"type": "image", "source": _source(url)}
        case "file" if file := (part.get("file") or {}).get("file_data"):
            return {"type": "document", "source": _source(file)}
        case kind:
            raise InvalidInput(f"messages: this model accepts text, images and files, but not {kind}")


def _source(url: str) -> dict[str, Any]:
    found = data_url(url)
    if found is None:
        return {"type": "url", "url": url}
    return {"type": "base64", "media_type": found[0], "data": found[1]}


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    function = tool.get("function")
    if not isinstance(function, dict):
        return dict(tool)  # a native Anthropic tool
    payload = {"name": function.get("name"), "input_schema": function.get("parameters") or {"type": "object"}}
    if function.get("description"):
        payload["description"] = function["description"]
    return payload


def _tool_choice(body: Mapping[str, Any]) -> dict[str, Any] | None:
    choice = body.get("tool_choice")
    payload: dict[str, Any] | None = None
    if isinstance(choice, str):
        payload = {"type": _CHOICES.get(choice, "auto")}
    elif isinstance(choice, dict):
        payload = {"type": "tool", "name": (choice.get("function") or {}).get("name")}
    if body.get("parallel_tool_calls") is False and (payload or {}).get("type") != "none":
        payload = {**(payload or {"type": "auto"}), "disable_parallel_tool_use": True}
    return payload


def _output_config(body: Mapping[str, Any]) -> dict[str, Any]:
    config: dict[str, Any] = {}
    wanted = body.get("response_format") or {}
    if wanted.get("type") == "json_schema":
        config["format"] = {"type": "json_schema", "schema": (wanted.get("json_schema") or {}).get("schema")}
    if (effort := body.get("reasoning_effort")) in ("low", "medium", "high", "xhigh"):
        config["effort"] = effort
    return config


def to_chat(response: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Messages response to a chat completion."""
    blocks = response.get("content") or []
    message: dict[str, Any] = {"role": "assistant", "content": None}
    if texts := [block.get("text", "") for block in blocks if block.get("type") == "text"]:
        message["content"] = "".join(texts)
    if thoughts := [block.get("thinking", "") for block in blocks if block.get("type") == "thinking"]:
        message["reasoning_content"] = "".join(thoughts)
    if calls := [block for block in blocks if block.get("type") == "tool_use"]:
        message["tool_calls"] = [tool_call(block["id"], block["name"], block.get("input") or {}) for block in calls]
    choice = {
        "index": 0,
        "message": message,
        "finish_reason": finish_reason(response.get("stop_reason")),
        "logprobs": None,
    }
    return {
        "id": response.get("id"),
        "object": "chat.completion",
        "created": int(time.time()),
        "model": response.get("model"),
        "choices": [choice],
        "usage": usage(response.get("usage") or {}),
    }


def tool_call(identity: str, name: str, arguments: Any) -> dict[str, Any]:
    """Build a tool call in the chat format."""
    text = arguments if isinstance(arguments, str) else encode(arguments).decode()
    return {"id": identity, "type": "function", "function": {"name": name, "arguments": text}}


def finish_reason(reason: Any) -> str:
    """Convert a Messages `stop_reason` to a chat `finish_reason`."""
    return _FINISHED.get(str(reason), "stop")


def usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Convert usage to the chat format, where prompt tokens include cached tokens."""
    cached = payload.get("cache_read_input_tokens") or 0
    prompt = (payload.get("input_tokens") or 0) + cached + (payload.get("cache_creation_input_tokens") or 0)
    completion = payload.get("output_tokens") or 0
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": cached},
    }


class ChatOfMessages:
    """Translates streamed Messages events to chat chunks."""

    def __init__(self) -> None:
        self._head: dict[str, Any] = {}
        self._usage: dict[str, Any] = {}
        self._calls: dict[int, int] = {}  # block index -> tool call index

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the chunks for one event."""
        match event.get("type"):
            case "message_start":
                message = event.get("message") or {}
                self._head = {
                    "id": message.get("id"),
                    "object": "chat.completion.chunk",
                    "created": int(time.time()),
                    "model": message.get("model"),
                }
                self._usage = dict(message.get("usage") or {})
                return [self._chunk({"role": "assistant", "content": ""})]
            case "content_block_start" if (block := event.get("content_block") or {}).get("type") == "tool_use":
                at = self._calls[event["index"]] = len(self._calls)
                return [self._chunk({"tool_calls": [{"index": at, **tool_call(block["id"], block["name"], "")}]})]
            case "content_block_delta":
                return self._delta(event.get("index", 0), event.get("delta") or {})
            case "message_delta":
                self._usage |= {
                    name: payload for name, payload in (event.get("usage") or {}).items() if payload is not None
                }
                return [self._chunk({}, finish_reason((event.get("delta") or {}).get("stop_reason")))]
            case "message_stop":
                return [{**self._head, "choices": [], "usage": usage(self._usage)}]
            case "error":
                return [{"error": event.get("error")}]
        return []

    def end(self) -> list[dict[str, Any]]:
        """Return no chunks, since none are pending at the end."""
        return []

    def _delta(self, index: int, delta: Mapping[str, Any]) -> list[dict[str, Any]]:
        match delta.get("type"):
            case "text_delta":
                return [self._chunk({"content": delta.get("text")})]
            case "thinking_delta":
                return [self._chunk({"reasoning_content": delta.get("thinking")})]
            case "input_json_delta" if index in self._calls:
                call = {"index": self._calls[index], "function": {"arguments": delta.get("partial_json")}}
                return [self._chunk({"tool_calls": [call]})]
        return []

    def _chunk(self, delta: dict[str, Any], reason: str | None = None) -> dict[str, Any]:
        return {**self._head, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
