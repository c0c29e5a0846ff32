"""Translates Ollama's chat, generate and embed routes (docs.ollama.com/api) for an OpenAI-compatible server.

Options that concern Ollama's runtime, such as `num_ctx` and `keep_alive`, have no equivalent and are left out.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.request_types import Form
from meshnode.models.translation.content import json_object, only, tool_call
from meshnode.models.translation.failures import reading_request, reading_response
from meshnode.models.translation.stream import Translator

ROUTES = ("chat", "generate", "embed", "embeddings")
#: Those after `frequency_penalty` are extensions of llama.cpp or vLLM. Both ignore the other's.
_SAMPLING = (
    "temperature", "top_p", "seed", "stop", "presence_penalty", "frequency_penalty", "top_k", "min_p", "typical_p",
    "repeat_penalty", "repeat_last_n", "mirostat", "mirostat_tau", "mirostat_eta",
)  # fmt: skip
_IMAGE_TYPES = {b"\x89PNG": "png", b"GIF8": "gif", b"RIFF": "webp"}


@reading_request()
def to_openai(route: str, request: Mapping[str, Any]) -> tuple[Form, dict[str, Any]]:
    """Return a request's format and body. Raises InvalidInput."""
    if route in ("embed", "embeddings"):
        return "embeddings", {
            **only(request, "model", "dimensions"),
            "input": request.get("input", request.get("prompt")),
        }
    if unsupported := [name for name in ("template", "context") if request.get(name)]:
        raise InvalidInput(f"`{unsupported[0]}` needs an Ollama server, and this model has another; use /api/chat")
    options = {name: value for name, value in (request.get("options") or {}).items() if value is not None}
    body = {**only(request, "model", "stream", "logprobs", "top_logprobs"), **only(options, *_SAMPLING)}
    if "repeat_penalty" in options:
        body["repetition_penalty"] = options["repeat_penalty"]
    if options.get("num_predict", 0) > 0:
        body["max_tokens"] = options["num_predict"]
    if request.get("stream"):
        body["stream_options"] = {"include_usage": True}
    if isinstance(schema := request.get("format"), dict):
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "response", "schema": schema}}
    elif schema == "json":
        body["response_format"] = {"type": "json_object"}
    if isinstance(think := request.get("think"), bool):
        body["chat_template_kwargs"] = {"enable_thinking": think}
    elif think:
        body["reasoning_effort"] = think
    if route == "generate" and (request.get("raw") or request.get("suffix")):
        return "completions", {**body, **only(request, "prompt", "suffix")}
    messages = request.get("messages") or []
    if route == "generate":
        messages = [{"role": "system", "content": request["system"]}] if request.get("system") else []
        messages.append({"role": "user", "content": request.get("prompt"), "images": request.get("images")})
    return "chat", {
        **body,
        "messages": _messages(messages),
        **({"tools": request["tools"]} if request.get("tools") else {}),
    }


def _messages(given: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Ollama's tool calls may lack ids, so results are paired with them by name, or else in order."""
    messages: list[dict[str, Any]] = []
    pending: list[dict[str, Any]] = []
    for position, one in enumerate(given):
        message = {"role": one["role"], "content": one.get("content") or ""}
        if images := one.get("images"):
            message["content"] = [{"type": "text", "text": message["content"]}, *map(_image_part, images)]
        if calls := one.get("tool_calls"):
            message["tool_calls"] = [
                tool_call(call.get("id") or f"call_{position}_{at}", call["function"]["name"], _arguments(call))
                for at, call in enumerate(calls)
            ]
            pending = list(message["tool_calls"])
        if one["role"] == "tool" and pending:
            named = (call for call in pending if one.get("tool_call_id") == call["id"])
            same = (call for call in pending if one.get("tool_name") == call["function"]["name"])
            pending.remove(call := next(named, None) or next(same, pending[0]))
            message["tool_call_id"] = call["id"]
        messages.append(message)
    return messages


def _arguments(call: Mapping[str, Any]) -> Any:
    arguments = call["function"].get("arguments") or {}
    return json_object(arguments) or {} if isinstance(arguments, str) else arguments


def _image_part(data: str) -> dict[str, Any]:
    kind = _IMAGE_TYPES.get(base64.b64decode(data[:8])[:4], "jpeg")
    return {"type": "image_url", "image_url": {"url": f"data:image/{kind};base64,{data}"}}


@reading_response()
def from_openai(route: str, response: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Translate a complete response. Raises RemoteError."""
    usage = response.get("usage") or {}
    if route in ("embed", "embeddings"):
        vectors = [one["embedding"] for one in sorted(response["data"], key=lambda one: one.get("index", 0))]
        counts = {"model": request.get("model"), "prompt_eval_count": usage.get("prompt_tokens", 0)}
        return {"embedding": vectors[0]} if route == "embeddings" else {**counts, "embeddings": vectors}
    choice = response["choices"][0]
    message = choice.get("message") or {"content": choice["text"]}
    return _line(route, request, message) | _ending(choice.get("finish_reason"), usage)


def _line(route: str, request: Mapping[str, Any], message: Mapping[str, Any]) -> dict[str, Any]:
    text, thinking = message.get("content") or "", message.get("reasoning_content") or message.get("reasoning")
    extra: dict[str, Any] = {"thinking": thinking} if thinking else {}
    if calls := message.get("tool_calls"):
        extra["tool_calls"] = [
            {**only(call, "id"), "function": {"name": call["function"]["name"], "arguments": _arguments(call)}}
            for call in calls
        ]
    output = (
        {"message": {"role": "assistant", "content": text, **extra}} if route == "chat" else {"response": text, **extra}
    )
    now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    return {"model": request.get("model"), "created_at": now, **output, "done": False}


def _ending(reason: str | None, usage: Mapping[str, Any]) -> dict[str, Any]:
    counts = {"prompt_eval_count": usage.get("prompt_tokens", 0), "eval_count": usage.get("completion_tokens", 0)}
    return {"done": True, "done_reason": "length" if reason == "length" else "stop", **counts}


class ChatToOllamaStream(Translator):
    """Translates chat or text completion chunks. Ollama sends each tool call whole."""

    def __init__(self, route: str, request: Mapping[str, Any]) -> None:
        self._route = route
        self._request = request
        self._calls: dict[int, dict[str, Any]] = {}
        self._reason: str | None = None
        self._usage: Mapping[str, Any] = {}

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the line for a chunk's text, if it has any."""
        self._usage = event.get("usage") or self._usage
        if not event.get("choices"):
            return []
        choice = event["choices"][0]
        self._reason = choice.get("finish_reason") or self._reason
        self.is_complete = self._reason is not None
        delta = choice.get("delta") or {"content": choice.get("text")}
        for part in delta.get("tool_calls") or ():
            call = self._calls.setdefault(part.get("index", 0), {"function": {"name": "", "arguments": ""}})
            call |= only(part, "id")
            for name in ("name", "arguments"):
                call["function"][name] += (part.get("function") or {}).get(name) or ""
        text = only(delta, "content", "reasoning", "reasoning_content")
        return [_line(self._route, self._request, text)] if any(text.values()) else []

    def end(self) -> list[dict[str, Any]]:
        """Return the tool calls and the last line."""
        calls = [_line(self._route, self._request, {"tool_calls": list(self._calls.values())})] if self._calls else []
        return [*calls, _line(self._route, self._request, {}) | _ending(self._reason, self._usage)]
