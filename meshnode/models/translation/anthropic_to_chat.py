"""Translates Anthropic Messages requests to OpenAI chat completions, and the responses back."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from meshnode.models.json_bodies import encode
from meshnode.models.translation.chat_blocks import ChatBlocks, OutputBlock
from meshnode.models.translation.content import file_part, json_object, messages_of, only, parts_of, tool_call
from meshnode.models.translation.failures import generation_failed, reading_request, reading_response
from meshnode.models.translation.fields import MESSAGES_TO_CHAT, unsupported
from meshnode.models.translation.output_schemas import is_openai_strict
from meshnode.models.translation.reasoning import pack_state, restore_reasoning
from meshnode.models.translation.stream import Translator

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
#: Delta type and field by block kind.
_DELTAS = {"reasoning": ("thinking_delta", "thinking"), "call": ("input_json_delta", "partial_json")}


@reading_request()
def to_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Messages request to a chat request. Raises InvalidInput for unsupported features."""
    payload = MESSAGES_TO_CHAT.apply(body)
    turns = [{"role": "system", "content": body.get("system")}, *messages_of(body)]
    payload["messages"] = [message for turn in turns for message in _messages(turn)]
    if body.get("max_tokens") is not None:
        payload["max_completion_tokens"] = body["max_tokens"]
    if body.get("stream"):
        payload["stream_options"] = {"include_usage": True}
    if (tier := body.get("service_tier")) not in (None, "auto"):
        payload["service_tier"] = "default" if tier == "standard_only" else tier
    if stop := body.get("stop_sequences"):
        payload["stop"] = stop
    if tools := body.get("tools"):
        payload["tools"] = [_tool(tool) for tool in tools]
    if tools and (choice := body.get("tool_choice")):
        if choice["type"] not in ("tool", *_CHOICES):
            raise unsupported("tool_choice", repr(choice["type"]))
        payload["tool_choice"] = _CHOICES.get(choice["type"]) or {"type": "function", "function": only(choice, "name")}
        if choice.get("disable_parallel_tool_use"):
            payload["parallel_tool_calls"] = False
    config = body.get("output_config") or {}
    if effort := config.get("effort"):
        payload["reasoning_effort"] = "high" if effort in ("xhigh", "max") else effort
    if wanted := config.get("format") or body.get("output_format"):
        schema = {"name": "answer", "schema": wanted["schema"], "strict": is_openai_strict(wanted["schema"])}
        payload["response_format"] = {"type": "json_schema", "json_schema": schema}
    return payload


def _messages(turn: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Convert one message. Each tool result in it becomes a separate chat message."""
    message: dict[str, Any] = {"role": turn["role"], "content": []}
    results: list[dict[str, Any]] = []
    extras: dict[str, Any] = {}
    for block in parts_of(turn.get("content")):
        match block.get("type"):
            case "tool_use":
                call = tool_call(block["id"], block["name"], block.get("input") or {}, extras.get(block["id"]))
                message.setdefault("tool_calls", []).append(call)
            case "tool_result":
                parts = _parts("Error:" if block.get("is_error") else None) + _parts(block.get("content"))
                result = {"role": "tool", "tool_call_id": block["tool_use_id"], "content": parts}
                results.append(result | only(block, "cache_control"))
            case "thinking":
                extras |= restore_reasoning(message, block["thinking"], block.get("signature"))
            case "redacted_thinking":
                pass  # encrypted for Anthropic
            case _:
                message["content"] += _parts([block])
    return [*results, message] if message["content"] or "tool_calls" in message else results


def _parts(content: Any) -> list[dict[str, Any]]:
    parts: list[dict[str, Any]] = []
    for block in parts_of(content):
        if isinstance(citations := block.get("citations"), dict) and citations.get("enabled"):
            raise unsupported("messages", "citations.enabled")
        match block.get("type"):
            case "text":
                parts.append({"type": "text", "text": block["text"]})
            case "image":
                parts.append({"type": "image_url", "image_url": {"url": _url(block["source"])}})
            case "document":
                parts += _parts(block.get("title")) + _parts(block.get("context"))
                if (source := block["source"])["type"] in ("text", "content"):
                    parts += _parts(source.get("data") or source.get("content"))
                else:
                    parts.append(file_part(_url(source), None))
            case "search_result":
                parts += _parts(f"{block['title']} ({block['source']})") + _parts(block["content"])
            case "tool_reference":  # deferred tools are all loaded from the start
                parts += _parts(f"The tool {block['tool_name']} is available.")
            case kind:
                raise unsupported("messages", f"a block of type {kind!r}")
        if parts:
            parts[-1] |= only(block, "cache_control")
    return parts


def _url(source: Mapping[str, Any]) -> str:
    if source["type"] == "base64":
        return f"data:{source['media_type']};base64,{source['data']}"
    if source["type"] != "url":
        raise unsupported("messages", f"a source of type {source['type']!r}", "send the file inline")
    return str(source["url"])


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if "input_schema" not in tool:
        raise unsupported("tools", f"Anthropic's built-in tool {tool.get('name') or tool.get('type')!r}")
    function = {"name": tool["name"], "parameters": tool["input_schema"], **only(tool, "description")}
    if examples := tool.get("input_examples"):
        function["description"] = f"{function.get('description', '')}\nExample inputs: {encode(examples).decode()}"
    if tool.get("strict"):
        function["strict"] = is_openai_strict(tool["input_schema"])
    return {"type": "function", "function": function, **only(tool, "cache_control")}


@reading_response()
def from_chat(response: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat completion to the response to a Messages request."""
    chat = _assembler(request)
    chat.add_completion(response)
    return _message(response, request) | {"content": [_block(block, done=True) for block in chat.blocks]} | _stop(chat)


def _assembler(request: Mapping[str, Any]) -> ChatBlocks:
    # A client that did not enable thinking may expect the tool call to be the first block.
    return ChatBlocks(call_state=request.get("thinking") not in (None, {"type": "disabled"}))


def _message(response: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "id": f"msg_{response.get('id') or uuid.uuid4().hex}",
        "type": "message",
        "role": "assistant",
        "model": response.get("model") or request.get("model"),
        "content": [],
        "stop_reason": None,
        "stop_sequence": None,
        "usage": usage(response.get("usage") or {}),
    }


def _block(block: OutputBlock, *, done: bool) -> dict[str, Any]:
    text = block.text if done else ""
    if block.kind == "reasoning":
        return {"type": "thinking", "thinking": text, "signature": pack_state(block.state) if done else ""}
    if block.kind == "call":
        return {"type": "tool_use", "id": block.call_id, "name": block.name, "input": json_object(text) or {}}
    return {"type": "text", "text": text}


def _stop(chat: ChatBlocks) -> dict[str, Any]:
    """Return the stop fields. Raises RemoteError for tool arguments that this API cannot represent."""
    if chat.finish_reason == "length":
        reason = "max_tokens"
    elif chat.finish_reason == "content_filter" or any(block.kind == "refusal" for block in chat.blocks):
        reason = "refusal"
    elif calls := [block for block in chat.blocks if block.kind == "call"]:  # some servers report "stop"
        reason = "tool_use"
        for call in calls:
            if call.text not in ("", "null") and json_object(call.text) is None:
                raise generation_failed(f"the arguments for the tool {call.name!r} are not a JSON object")
    else:
        reason = "stop_sequence" if chat.stop_sequence else "end_turn"
    return {"stop_reason": reason, "stop_sequence": chat.stop_sequence}


def usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Convert usage to the Messages format, where input tokens exclude cache reads and writes."""
    details = payload.get("prompt_tokens_details") or {}
    read, written = details.get("cached_tokens") or 0, details.get("cache_write_tokens") or 0
    return {
        "input_tokens": max(0, (payload.get("prompt_tokens") or 0) - read - written),
        "output_tokens": payload.get("completion_tokens") or 0,
        "cache_read_input_tokens": read,
        "cache_creation_input_tokens": written,
    }


def error_body(status: int, message: str) -> dict[str, Any]:
    """Build an error body in Anthropic's format."""
    return {"type": "error", "error": {"type": _ERROR_TYPES.get(status, "api_error"), "message": message}}


class ChatToMessagesStream(Translator):
    """Translates streamed chat chunks to the events that respond to a Messages request."""

    def __init__(self, request: Mapping[str, Any]) -> None:
        self._request = only(request, "model")
        self._chat = _assembler(request)
        self._started = False

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the events for one chunk."""
        start = [] if self._started else [{"type": "message_start", "message": _message(event, self._request)}]
        self._started = True
        self._chat.add(event)
        self.is_complete = self._chat.finish_reason is not None
        return [*start, *self._block_events(final=False)]

    def end(self) -> list[dict[str, Any]]:
        """Return the closing events, with the final token usage."""
        delta = {"type": "message_delta", "delta": _stop(self._chat), "usage": usage(self._chat.usage)}
        return [*self._block_events(final=True), delta, {"type": "message_stop"}]

    def _block_events(self, *, final: bool) -> Iterator[dict[str, Any]]:
        for step, block, text in self._chat.steps(final=final):
            event: dict[str, Any] = {"type": f"content_block_{step}", "index": block.index}
            if step == "start":
                event["content_block"] = _block(block, done=False)
            elif step == "delta":
                kind, name = _DELTAS.get(block.kind, ("text_delta", "text"))
                event["delta"] = {"type": kind, name: text}
            elif block.kind == "reasoning":
                signature = {"type": "signature_delta", "signature": pack_state(block.state)}
                yield {**event, "type": "content_block_delta", "delta": signature}
            yield event
