"""Translates extended chat requests to OpenAI's Responses API, and the responses back.

Nothing is stored at the vendor unless the client sets `store`. In a tool loop, the model's encrypted reasoning items
are attached to the first tool call, as Gemini's signatures are.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Any

from meshnode.models.translation.content import (
    address_of,
    file_url,
    message_parts,
    messages_of,
    offered_tools,
    only,
    text_of,
    tool_call,
    without,
)
from meshnode.models.translation.failures import generation_failed, raise_if_error, reading_request, reading_response
from meshnode.models.translation.fields import CHAT_TO_RESPONSES, unsupported
from meshnode.models.translation.reasoning import effort_of
from meshnode.models.translation.recent_output import recent_output
from meshnode.models.translation.stream import Translator

MIN_OUTPUT_TOKENS = 16  # OpenAI rejects a lower limit
_DELTAS = {
    "response.output_text.delta": "content",
    "response.refusal.delta": "refusal",
    "response.reasoning_text.delta": "reasoning_content",
    "response.reasoning_summary_text.delta": "reasoning_content",
}


@reading_request()
def to_responses(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat request. Raises InvalidInput for unsupported features."""
    payload = {"store": False, **CHAT_TO_RESPONSES.apply(body)}
    payload["input"] = [item for message in messages_of(body) for item in _items(message)]
    if limit := body.get("max_completion_tokens") or body.get("max_tokens"):
        payload["max_output_tokens"] = max(limit, MIN_OUTPUT_TOKENS)
    if effort := body.get("reasoning_effort") or effort_of(body.get("thinking") or {}):
        payload["reasoning"] = {"effort": effort}
    tools, choice = offered_tools(body)
    if tools:
        payload["tools"] = [_tool(tool["function"]) for tool in tools]
        payload["include"] = ["reasoning.encrypted_content"]
        payload |= only(body, "parallel_tool_calls")
        if choice:
            is_named = isinstance(choice, dict)
            payload["tool_choice"] = {"type": "function", "name": choice["function"]["name"]} if is_named else choice
    text = only(body, "verbosity")
    if wanted := body.get("response_format"):
        schema = only(wanted.get("json_schema") or {}, "name", "description", "schema", "strict")
        text["format"] = {"type": wanted["type"], **schema}
    if not all(isinstance(one, str) for one in _stop_sequences(body)):
        raise unsupported("stop", "a value other than a string")
    return {**payload, "text": text} if text else payload


def without_reasoning(request: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the encrypted reasoning, which only the account and model that produced it can read."""
    return {**without(request, ["include"]), "input": [one for one in request["input"] if one["type"] != "reasoning"]}


def _tool(function: Mapping[str, Any]) -> dict[str, Any]:
    # Unlike in chat completions, a function is strict by default.
    defaults = {"type": "function", "strict": False, "parameters": {"type": "object", "properties": {}}}
    return defaults | only(function, "name", "description", "parameters", "strict")


def _items(message: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    parts, role = message_parts(message), message["role"]
    is_text = all(part["type"] == "text" for part in parts)
    is_text &= role == "assistant" or not any("prompt_cache_breakpoint" in part for part in parts)
    content = text_of(parts) if is_text else [_part(part) | only(part, "prompt_cache_breakpoint") for part in parts]
    if role == "tool":
        yield {"type": "function_call_output", "call_id": message["tool_call_id"], "output": content}
        return
    calls = message.get("tool_calls") or ()
    if calls:
        returned = ((calls[0].get("extra_content") or {}).get("openai") or {}).get("reasoning")
        for item in returned or recent_output.get(f"reasoning:{calls[0]['id']}") or ():
            yield {**item, "type": "reasoning"}
    if content or role == "user":
        yield {"type": "message", "role": role, "content": content}
    for call in calls:
        function = {"name": call["function"]["name"], "arguments": call["function"].get("arguments") or "{}"}
        yield {"type": "function_call", "call_id": call["id"], **function}


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    match part["type"]:
        case "text":
            return {"type": "input_text", "text": part["text"]}
        case "image_url":
            detail = part["image_url"].get("detail") if isinstance(part["image_url"], dict) else None
            return {"type": "input_image", "image_url": address_of(part), "detail": detail or "auto"}
        case "file" if part["file"].get("file_id"):
            return {"type": "input_file", "file_id": part["file"]["file_id"]}
        case "file" if (url := file_url(part)).startswith("data:"):
            return {"type": "input_file", "file_data": url, "filename": part["file"].get("filename") or "document.pdf"}
        case "file":
            return {"type": "input_file", "file_url": file_url(part)}
        case kind:
            raise unsupported("messages", f"content of type {kind!r}")


def _stop_sequences(request: Mapping[str, Any]) -> list[str]:
    stop = request.get("stop") or []
    if isinstance(stop, str):
        return [stop]
    return [one for one in stop if one]


@reading_response()
def to_chat(response: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Responses object to the chat completion for `request`."""
    raise_if_error(response)
    if response.get("status") not in (None, "completed", "incomplete"):
        raise generation_failed(f"its status is {response['status']}")
    stream = ResponsesToChatStream(request)
    *chunks, last = [*stream.take({"type": "response.completed", "response": response}), *stream.end()]
    message: dict[str, Any] = {"role": "assistant", "content": None}
    for chunk in chunks:
        delta = chunk["choices"][0]["delta"]
        for call in delta.get("tool_calls", ()):
            message.setdefault("tool_calls", []).append(without(call, ["index"]))
        for name, text in without(delta, ("role", "tool_calls")).items():
            message[name] = (message.get(name) or "") + text
    choice = {**without(chunks[-1]["choices"][0], ["delta"]), "message": message, "logprobs": None}
    return {**last, "object": "chat.completion", "choices": [choice]}


def _usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    prompt, completion = payload.get("input_tokens") or 0, payload.get("output_tokens") or 0
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": payload.get("input_tokens_details") or {},
        "completion_tokens_details": payload.get("output_tokens_details") or {},
    }


class ResponsesToChatStream(Translator):
    """Translates streamed Responses events to chat chunks. The API has no stop sequences, so they are applied here."""

    def __init__(self, request: Mapping[str, Any]) -> None:
        self._head: dict[str, Any] = {}
        self._response: Mapping[str, Any] = {}
        self._stop_sequences = _stop_sequences(request)
        self._stopped_by: str | None = None
        self._held = ""  # text that may be the start of a stop sequence
        self._calls: dict[int, int] = {}  # output index -> tool call index
        self._streamed: set[int] = set()  # output indexes whose content has been sent
        self._done: set[int] = set()
        self._reasoning: list[dict[str, Any]] = []

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the chunks for one event."""
        deltas: list[dict[str, Any]] = []
        if not self._head:
            response = event.get("response") or {}
            self._head = {"object": "chat.completion.chunk", "created": int(response.get("created_at") or time.time())}
            self._head |= {"id": response.get("id") or "", "model": response.get("model") or ""}
            deltas.append({"role": "assistant"})
        deltas += self._deltas(event.get("type", ""), event.get("output_index", 0), event)
        return [self._chunk(delta) for delta in deltas]

    def end(self) -> list[dict[str, Any]]:
        """Return the chunks with the finish reason and the token usage."""
        reason = "tool_calls" if self._calls else "stop"
        if self._response.get("status") == "incomplete" and self._stopped_by is None:
            is_filtered = (self._response.get("incomplete_details") or {}).get("reason") == "content_filter"
            reason = "content_filter" if is_filtered else "length"
        finish = self._chunk({"content": self._held} if self._held else {}, reason)
        if self._stopped_by is not None:
            finish["choices"][0]["stop_reason"] = self._stopped_by
        usage = {"usage": _usage(self._response.get("usage") or {}), **only(self._response, "service_tier")}
        return [finish, {**self._head, "choices": [], **usage}]

    def _deltas(self, kind: str, index: int, event: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        if kind in _DELTAS:
            self._streamed.add(index)
            yield from self._text(_DELTAS[kind], event["delta"])
        elif kind == "response.output_item.added" and event["item"]["type"] == "function_call":
            yield from self._call(index, event["item"], "")
        elif kind == "response.function_call_arguments.delta" and index in self._calls and event["delta"]:
            self._streamed.add(index)
            yield self._arguments(index, event["delta"])
        elif kind == "response.output_item.done":
            yield from self._item(index, event["item"])
        elif kind in ("response.completed", "response.incomplete", "response.done"):
            self._response, self.is_complete = event["response"], True
            if not self._done:
                for at, item in enumerate(self._response["output"] or ()):
                    yield from self._item(at, item)

    def _item(self, index: int, item: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the content of a finished item that no delta has delivered."""
        self._done.add(index)
        if item["type"] == "reasoning" and item.get("encrypted_content"):
            self._reasoning.append({"summary": [], **only(item, "id", "summary", "encrypted_content")})
        if index in self._streamed:
            return
        if item["type"] == "function_call" and index in self._calls:
            yield self._arguments(index, item.get("arguments") or "{}")
        elif item["type"] == "function_call":
            yield from self._call(index, item, item.get("arguments") or "{}")
        elif item["type"] == "reasoning":
            parts = item.get("content") or item.get("summary") or ()
            yield from self._text("reasoning_content", "\n\n".join(part["text"] for part in parts))
        elif item["type"] == "message":
            for part in item["content"]:
                name = "refusal" if part["type"] == "refusal" else "content"
                yield from self._text(name, part.get("text") or part.get("refusal") or "")

    def _text(self, name: str, text: str) -> Iterator[dict[str, Any]]:
        if self._stopped_by is not None:
            return
        if name == "content" and self._stop_sequences:
            text = self._held + text
            if found := [(at, one) for one in self._stop_sequences if (at := text.find(one)) >= 0]:
                end, self._stopped_by = min(found)
                text, self._held = text[:end], ""
            else:
                end = max(0, len(text) - max(map(len, self._stop_sequences)) + 1)
                text, self._held = text[:end], text[end:]
        if text:
            yield {name: text}

    def _call(self, index: int, item: Mapping[str, Any], arguments: str) -> Iterator[dict[str, Any]]:
        if self._stopped_by is not None:
            return
        if self._held:
            yield {"content": self._held}
            self._held = ""
        extra = None
        if self._reasoning and not self._calls:
            extra = {"openai": {"reasoning": list(self._reasoning)}}
            recent_output.put(f"reasoning:{item['call_id']}", self._reasoning)
        at = self._calls[index] = len(self._calls)
        yield {"tool_calls": [{"index": at, **tool_call(item["call_id"], item["name"], arguments, extra)}]}

    def _arguments(self, index: int, text: str) -> dict[str, Any]:
        return {"tool_calls": [{"index": self._calls[index], "function": {"arguments": text}}]}

    def _chunk(self, delta: dict[str, Any], reason: str | None = None) -> dict[str, Any]:
        return {**self._head, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
