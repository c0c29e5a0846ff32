"""Translates OpenAI Responses API requests to chat completions, and the results back."""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.translation.chat_to_anthropic import tool_call
from meshnode.models.translation.content import names, parts_of, without

_KNOWN = names(
    "model input instructions max_output_tokens temperature top_p stream stream_options tools tool_choice text "
    "parallel_tool_calls reasoning store metadata include truncation user previous_response_id conversation "
    "background service_tier prompt_cache_key safety_identifier max_tool_calls top_logprobs"
)


def to_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Responses request to a chat request. Raises InvalidInput for unsupported features."""
    for name in ("previous_response_id", "conversation", "background"):
        if body.get(name):
            raise InvalidInput(
                f"{name}: not supported, because this model is stateless; send the full conversation in `input`"
            )
    messages: list[dict[str, Any]] = []
    if instructions := body.get("instructions"):
        messages.append({"role": "system", "content": instructions})
    given = body.get("input")
    if isinstance(given, str):
        messages.append({"role": "user", "content": given})
    elif isinstance(given, list) and all(isinstance(item, dict) for item in given):
        for item in given:
            _add(messages, item)
    else:
        raise InvalidInput("input: must be a string or a list of items")
    payload = {**without(body, _KNOWN), "model": body.get("model"), "messages": messages}
    for name in ("temperature", "top_p", "stream", "parallel_tool_calls", "user"):
        if body.get(name) is not None:
            payload[name] = body[name]
    if body.get("stream"):
        payload["stream_options"] = {"include_usage": True}
    if limit := body.get("max_output_tokens"):
        payload["max_completion_tokens"] = limit
    if effort := (body.get("reasoning") or {}).get("effort"):
        payload["reasoning_effort"] = effort
    if tools := body.get("tools"):
        payload["tools"] = [_tool(tool) for tool in tools]
        if (choice := body.get("tool_choice")) is not None:
            named = isinstance(choice, dict)
            payload["tool_choice"] = {"type": "function", "function": {"name": choice.get("name")}} if named else choice
    wanted = (body.get("text") or {}).get("format") or {}
    if wanted.get("type") == "json_schema":
        payload["response_format"] = {"type": "json_schema", "json_schema": without(wanted, ["type"])}
    elif wanted.get("type") == "json_object":
        payload["response_format"] = {"type": "json_object"}
    return payload


def _add(messages: list[dict[str, Any]], item: Mapping[str, Any]) -> None:
    match item.get("type", "message"):
        case "message":
            parts = [_part(part) for part in parts_of(item.get("content"))]
            plain = all(part["type"] == "text" for part in parts)
            content: Any = "".join(part["text"] for part in parts) if plain else parts
            messages.append({"role": item.get("role"), "content": content})
        case "function_call":
            call = tool_call(str(item.get("call_id")), str(item.get("name")), item.get("arguments") or "{}")
            if messages and messages[-1]["role"] == "assistant":
                messages[-1].setdefault("tool_calls", []).append(call)
            else:
                messages.append({"role": "assistant", "content": None, "tool_calls": [call]})
        case "function_call_output":
            output = item.get("output")
            text = output if isinstance(output, str) else "".join(str(part.get("text")) for part in parts_of(output))
            messages.append({"role": "tool", "tool_call_id": item.get("call_id"), "content": text})
        case "reasoning":
            pass  # only meaningful to the model that produced it
        case kind:
            raise InvalidInput(f"input: this model accepts messages and function calls, but not {kind}")


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    match part.get("type"):
        case "input_text" | "output_text" | "text" | "refusal":
            return {"type": "text", "text": part.get("text") or part.get("refusal") or ""}
        case "input_image" if part.get("image_url"):
            return {"type": "image_url", "image_url": {"url": part["image_url"]}}
        case "input_file" if part.get("file_data"):
            return {"type": "file", "file": {"file_data": part["file_data"], "filename": part.get("filename")}}
        case kind:
            raise InvalidInput(f"input: this model accepts text and inline images and files, but not {kind}")


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if tool.get("type") != "function":
        raise InvalidInput(f"tools: {tool.get('type')!r} runs at OpenAI; this model only accepts function tools")
    return {"type": "function", "function": without(tool, ["type"])}


def from_chat(chat: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat completion to a Responses API response."""
    choice = (chat.get("choices") or [{}])[0]
    message = choice.get("message") or {}
    output: list[dict[str, Any]] = []
    if text := message.get("content"):
        output.append(_message(_identity("msg"), text))
    for call in message.get("tool_calls") or ():
        function = call.get("function") or {}
        output.append(_call(_identity("fc"), call.get("id"), function.get("name"), function.get("arguments") or ""))
    return _response(_identity("resp"), chat, output, choice.get("finish_reason"), chat.get("usage"))


def _message(identity: str, text: str, status: str = "completed") -> dict[str, Any]:
    content = [_text(text)] if status == "completed" else []
    return {"type": "message", "id": identity, "role": "assistant", "status": status, "content": content}


def _text(text: str) -> dict[str, Any]:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": []}


def _call(identity: str, call_id: Any, name: Any, arguments: str, status: str = "completed") -> dict[str, Any]:
    return {
        "type": "function_call",
        "id": identity,
        "call_id": call_id,
        "name": name,
        "arguments": arguments,
        "status": status,
    }


def _response(
    identity: str, chat: Mapping[str, Any], output: list[dict[str, Any]], reason: Any, usage: Any, status: str = ""
) -> dict[str, Any]:
    cut = {"length": "max_output_tokens", "content_filter": "content_filter"}.get(str(reason))
    return {
        "id": identity,
        "object": "response",
        "created_at": chat.get("created") or int(time.time()),
        "status": status or ("incomplete" if cut else "completed"),
        "model": chat.get("model"),
        "output": output,
        "error": None,
        "incomplete_details": {"reason": cut} if cut else None,
        "instructions": None,
        "metadata": {},
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "temperature": None,
        "top_p": None,
        "usage": _usage(usage) if usage else None,
    }


def _usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    prompt, completion = payload.get("prompt_tokens") or 0, payload.get("completion_tokens") or 0
    cached = (payload.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
    thoughts = (payload.get("completion_tokens_details") or {}).get("reasoning_tokens") or 0
    return {
        "input_tokens": prompt,
        "input_tokens_details": {"cached_tokens": cached, "cache_write_tokens": 0},
        "output_tokens": completion,
        "output_tokens_details": {"reasoning_tokens": thoughts},
        "total_tokens": prompt + completion,
    }


def _identity(kind: str) -> str:
    return f"{kind}_{uuid.uuid4().hex}"


class ResponsesOfChat:
    """Translates streamed chat chunks to Responses API events."""

    def __init__(self) -> None:
        self._id = _identity("resp")
        self._count = 0
        self._metadata: Mapping[str, Any] = {}
        self._output: list[dict[str, Any]] = []  # output items for the final response
        self._open = ""  # "text" or "tool 0"; empty: no item is open
        self._buffer = ""  # text or arguments of the open item
        self._reason: Any = None
        self._usage: Any = None

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the events for one chunk."""
        if error := event.get("error"):
            message = str(error.get("message") if isinstance(error, dict) else error)
            return [self._event("error", code="server_error", message=message, param=None)]
        payload: list[dict[str, Any]] = []
        if not self._metadata:
            self._metadata = {"created": event.get("created") or int(time.time()), "model": event.get("model")}
            begun = _response(self._id, self._metadata, [], None, None, "in_progress")
            payload += [self._event(f"response.{kind}", response=begun) for kind in ("created", "in_progress")]
        self._usage = event.get("usage") or self._usage
        for choice in event.get("choices") or ():
            delta = choice.get("delta") or {}
            if text := delta.get("content"):
                payload += self._begin("text", _message(_identity("msg"), "", "in_progress"))
                payload.append(self._grow("response.output_text.delta", text, content_index=0, logprobs=[]))
            for call in delta.get("tool_calls") or ():
                function = call.get("function") or {}
                item = _call(_identity("fc"), call.get("id"), function.get("name"), "", "in_progress")
                payload += self._begin(f"tool {call.get('index', 0)}", item)
                if arguments := function.get("arguments"):
                    payload.append(self._grow("response.function_call_arguments.delta", arguments))
            self._reason = choice.get("finish_reason") or self._reason
        return payload

    def end(self) -> list[dict[str, Any]]:
        """Return the events that complete the open item and the response."""
        payload = self._finish()
        whole = _response(self._id, self._metadata, self._output, self._reason, self._usage)
        return [*payload, self._event(f"response.{whole['status']}", response=whole)]

    def _begin(self, kind: str, item: dict[str, Any]) -> list[dict[str, Any]]:
        if kind == self._open:
            return []
        payload = self._finish()
        self._open, self._buffer = kind, ""
        self._output.append(item)
        payload.append(self._event("response.output_item.added", output_index=self._at, item=item))
        if kind == "text":
            payload.append(self._within("response.content_part.added", content_index=0, part=_text("")))
        return payload

    def _grow(self, kind: str, delta: str, **fields: Any) -> dict[str, Any]:
        self._buffer += delta
        return self._within(kind, delta=delta, **fields)

    def _finish(self) -> list[dict[str, Any]]:
        if not self._open:
            return []
        item, text = self._output[-1], self._buffer
        if self._open == "text":
            done = _message(item["id"], text)
            payload = [
                self._within("response.output_text.done", content_index=0, text=text, logprobs=[]),
                self._within("response.content_part.done", content_index=0, part=_text(text)),
            ]
        else:
            done = _call(item["id"], item["call_id"], item["name"], text)
            payload = [self._within("response.function_call_arguments.done", name=item["name"], arguments=text)]
        self._output[-1], self._open = done, ""
        return [*payload, self._event("response.output_item.done", output_index=self._at, item=done)]

    @property
    def _at(self) -> int:
        return len(self._output) - 1

    def _within(self, kind: str, **fields: Any) -> dict[str, Any]:
        return self._event(kind, item_id=self._output[-1]["id"], output_index=self._at, **fields)

    def _event(self, kind: str, **fields: Any) -> dict[str, Any]:
        self._count += 1
        return {"type": kind, "sequence_number": self._count - 1, **fields}
