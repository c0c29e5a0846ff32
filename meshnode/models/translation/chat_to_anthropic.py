"""Translates OpenAI chat requests to Anthropic Messages, and the responses back."""

from __future__ import annotations

import base64
import hashlib
import re
import time
from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode
from meshnode.models.translation.content import (
    address_of,
    arguments_of,
    data_url,
    file_url,
    message_parts,
    messages_of,
    offered_tools,
    only,
    response_format,
    text_of,
    tool_call,
    without,
)
from meshnode.models.translation.failures import raise_if_error, reading_request, reading_response
from meshnode.models.translation.fields import CHAT_TO_ANTHROPIC, unsupported
from meshnode.models.translation.output_schemas import for_anthropic
from meshnode.models.translation.reasoning import budget_of, disable_thinking_if_lost
from meshnode.models.translation.recent_output import recent_output
from meshnode.models.translation.stream import Translator

MIN_THINKING_TOKENS = 1024
#: The longest output of Claude models from each version on.
_MAX_OUTPUT_TOKENS = (((4, 6), 128_000), ((3, 7), 64_000), ((3, 5), 8192), ((0, 0), 4096))
_OTHER_OUTPUT_TOKENS = 32_000  # of Opus 4 and 4.1; also assumed for a model of unknown family
_FINISHED = {
    "end_turn": "stop",
    "stop_sequence": "stop",
    "pause_turn": "length",
    "max_tokens": "length",
    "model_context_window_exceeded": "length",
    "tool_use": "tool_calls",
    "refusal": "content_filter",
}
_CHOICES = {"auto": "auto", "required": "any", "none": "none"}
_THINKING = ("thinking", "redacted_thinking")
_VERSION = re.compile(r"claude-(?:[a-z]+-)?(\d)(?:[-.](\d)(?!\d))?")
_TOOL_USE_ID = re.compile(r"[a-zA-Z0-9_-]+")
_JSON_ONLY = "Respond with a single JSON object and nothing else. Do not wrap it in a code fence."


def _version_of(model: str) -> tuple[int, int] | None:
    found = _VERSION.search(model)
    return None if found is None else (int(found[1]), int(found[2] or 0))


def usual_max_output(model: str) -> int:
    """Return the longest output of a model's family, for a server that does not state it."""
    version = _version_of(model)
    if version is None or ("opus" in model and (4, 0) <= version < (4, 5)):
        return _OTHER_OUTPUT_TOKENS
    return next(tokens for since, tokens in _MAX_OUTPUT_TOKENS if version >= since)


@reading_request()
def to_messages(body: Mapping[str, Any], max_output: int | None = None) -> dict[str, Any]:
    """Convert a chat request, whose `model` is the upstream name. Raises InvalidInput for unsupported features.

    max_output: the limit for a request that sets none, since Anthropic requires one.
    """
    payload = CHAT_TO_ANTHROPIC.apply(body)
    version = _version_of(body["model"]) or (5, 0)  # assume that an alias names a current model
    system: list[dict[str, Any]] = []
    messages = payload["messages"] = []
    for message in messages_of(body):
        blocks = _blocks(message)
        role = "assistant" if message["role"] == "assistant" else "user"
        if message["role"] in ("system", "developer"):
            system += blocks
        elif messages and messages[-1]["role"] == role:
            messages[-1]["content"] += blocks  # multiple tool results must share one turn
        elif blocks:
            messages.append({"role": role, "content": blocks})
    if payload.get("temperature", 0) > 1:
        payload["temperature"] = 1  # Anthropic's maximum
    if payload.get("top_p") == 1:
        del payload["top_p"]  # the default, which recent models reject beside a temperature
    if stop := body.get("stop"):
        payload["stop_sequences"] = [stop] if isinstance(stop, str) else stop
    if user := body.get("safety_identifier") or body.get("user"):
        payload["metadata"] = {"user_id": user}
    can_constrain = version >= (4, 1)
    tools, choice = offered_tools(body)
    if tools:
        payload["tools"] = [_tool(tool, can_constrain) for tool in tools]
        if choice := _tool_choice(choice, body.get("parallel_tool_calls")):
            payload["tool_choice"] = choice
    if (wanted := response_format(body)) is not None:
        if can_constrain and (schema := for_anthropic(wanted.get("schema"))):
            _configure_output(payload, format={"type": "json_schema", "schema": schema})
        elif wanted.get("strict"):
            raise unsupported("response_format", "enforcing this schema", "set strict to false")
        else:
            shape = f" Follow this JSON Schema: {encode(wanted['schema']).decode()}" if "schema" in wanted else ""
            system.append({"type": "text", "text": _JSON_ONLY + shape})
    if system:
        payload["system"] = _compact(system)
    limit = body.get("max_completion_tokens") or body.get("max_tokens") or max_output or usual_max_output(body["model"])
    if effort := body.get("reasoning_effort"):
        _apply_effort(payload, effort, version, limit)
    payload |= only(body, "thinking")
    payload["max_tokens"] = limit
    disable_thinking_if_lost(payload)
    return payload


def _configure_output(payload: dict[str, Any], **options: Any) -> None:
    payload["output_config"] = options | payload.get("output_config", {})


def _apply_effort(payload: dict[str, Any], effort: str, version: tuple[int, int], limit: int) -> None:
    """Set the effort level on models that have one, and a thinking budget on older ones."""
    if not (budget := budget_of(effort)):
        return
    conflicts = {
        "tool_choice": payload.get("tool_choice", {}).get("type") in ("any", "tool"),
        "temperature": payload.get("temperature", 1) != 1,
        "top_p": payload.get("top_p", 1) < 0.95,
        "top_k": "top_k" in payload,
        "max_tokens": limit <= MIN_THINKING_TOKENS,
    }
    conflict = next((name for name, applies in conflicts.items() if applies), None)
    if version >= (4, 6) or "opus-4-5" in payload["model"]:
        _configure_output(payload, effort="low" if effort == "minimal" else effort)
        if version >= (4, 6) and conflict is None:
            payload["thinking"] = {"type": "adaptive"}
    elif conflict is not None:
        raise InvalidInput(f"reasoning_effort: this model cannot think with this {conflict}; remove one of the two")
    else:
        budget = min(budget, max(MIN_THINKING_TOKENS, limit // 2))
        payload["thinking"] = {"type": "enabled", "budget_tokens": budget}


def _compact(blocks: list[dict[str, Any]]) -> Any:
    """Collapse plain text blocks to a string."""
    return text_of(blocks) if all(block.keys() == {"type", "text"} for block in blocks) else blocks


def _blocks(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    blocks = [_block(part) | only(part, "cache_control") for part in message_parts(message)]
    if message["role"] == "tool":
        result = {"type": "tool_result", "tool_use_id": _tool_use_id(message["tool_call_id"])}
        for block in blocks:
            if "cache_control" in block:  # only valid on the result itself
                result["cache_control"] = block.pop("cache_control")
        blocks = [{**result, "content": _compact(blocks)}]
    calls = message.get("tool_calls") or ()
    for call in calls:
        use = {"type": "tool_use", "id": _tool_use_id(call["id"]), "name": call["function"]["name"]}
        blocks.append({**use, "input": arguments_of(call), **only(call, "cache_control")})
    if not blocks:
        return []
    blocks[-1] |= only(message, "cache_control")
    thinking = message.get("thinking_blocks") or (calls and recent_output.get(f"thinking:{calls[0]['id']}")) or ()
    return [without(block, ["index"]) for block in thinking if block.get("signature") or block.get("data")] + blocks


def _tool_use_id(call_id: str) -> str:
    """Replace an id that Anthropic would reject, such as "functions.search:0"."""
    return call_id if _TOOL_USE_ID.fullmatch(call_id) else hashlib.sha256(call_id.encode()).hexdigest()[:24]


def _block(part: Mapping[str, Any]) -> dict[str, Any]:
    match part["type"]:
        case "text":
            return {"type": "text", "text": part["text"]}
        case "image_url":
            return {"type": "image", "source": _source(address_of(part))}
        case "file":
            source = _source(file_url(part))
            return {"type": "image" if "image/" in source.get("media_type", "") else "document", "source": source}
        case kind:
            raise unsupported("messages", f"content of type {kind!r}")


def _source(url: str) -> dict[str, Any]:
    found = data_url(url)
    if found is None:
        return {"type": "url", "url": url}
    if found[0].startswith("text/"):
        return {"type": "text", "media_type": "text/plain", "data": base64.b64decode(found[1]).decode()}
    return {"type": "base64", "media_type": found[0], "data": found[1]}


def _tool(tool: Mapping[str, Any], can_constrain: bool) -> dict[str, Any]:
    function = tool.get("function")
    if not isinstance(function, dict):
        return dict(tool)  # a native Anthropic tool
    payload = {"name": function["name"], "input_schema": {"type": "object", **(function.get("parameters") or {})}}
    if function.get("strict") and can_constrain and (schema := for_anthropic(payload["input_schema"])):
        payload |= {"strict": True, "input_schema": schema}
    return payload | only(function, "description", "cache_control") | only(tool, "cache_control")


def _tool_choice(choice: Any, parallel: bool | None) -> dict[str, Any]:
    payload: dict[str, Any] = {}
    if isinstance(choice, str):
        payload = {"type": _CHOICES[choice]}
    elif choice:
        payload = {"type": "tool", "name": choice["function"]["name"]}
    if parallel is False and choice != "none":
        payload = {"type": "auto", **payload, "disable_parallel_tool_use": True}
    return payload


@reading_response()
def to_chat(response: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Messages response to a chat completion."""
    raise_if_error(response)
    blocks = response["content"] or []
    message: dict[str, Any] = {"role": "assistant", "content": None}
    if texts := [block.get("text", "") for block in blocks if block.get("type") == "text"]:
        message["content"] = "".join(texts)
    if thoughts := [block.get("thinking", "") for block in blocks if block.get("type") == "thinking"]:
        message["reasoning_content"] = "".join(thoughts)
    if calls := [block for block in blocks if block.get("type") == "tool_use"]:
        message["tool_calls"] = [tool_call(block["id"], block["name"], block.get("input") or {}) for block in calls]
    if thinking := [block for block in blocks if block.get("type") in _THINKING]:
        message["thinking_blocks"] = thinking
        if calls:
            recent_output.put(f"thinking:{calls[0]['id']}", thinking)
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


def finish_reason(reason: Any) -> str:
    """Convert a Messages `stop_reason` to a chat `finish_reason`."""
    return _FINISHED.get(str(reason), "stop")


def usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Convert usage to the chat format, where prompt tokens include cached tokens."""
    cached, written = payload.get("cache_read_input_tokens") or 0, payload.get("cache_creation_input_tokens") or 0
    prompt = (payload.get("input_tokens") or 0) + cached + written
    completion = payload.get("output_tokens") or 0
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": cached, **({"cache_write_tokens": written} if written else {})},
    }


class MessagesToChatStream(Translator):
    """Translates streamed Messages events to chat chunks."""

    def __init__(self) -> None:
        self._head: dict[str, Any] = {}
        self._usage: dict[str, Any] = {}
        self._reason: str | None = None
        self._calls: dict[int, int] = {}  # block index -> tool call index
        self._blocks: dict[int, dict[str, Any]] = {}  # open blocks by index
        self._thinking: list[dict[str, Any]] = []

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
            case "content_block_start":
                return self._start(event["index"], dict(event["content_block"]))
            case "content_block_stop":
                return self._stop(event["index"])
            case "content_block_delta":
                return self._delta(event.get("index", 0), event.get("delta") or {})
            case "message_delta":
                self._usage |= {
                    name: payload for name, payload in (event.get("usage") or {}).items() if payload is not None
                }
                if reason := event["delta"].get("stop_reason"):
                    self._reason = reason
            case "message_stop":
                self.is_complete = True
        return []

    def end(self) -> list[dict[str, Any]]:
        """Return the chunks with the finish reason and the token usage."""
        last = {**self._head, "choices": [], "usage": usage(self._usage)}
        return [self._chunk({}, finish_reason(self._reason)), last]

    def _start(self, index: int, block: dict[str, Any]) -> list[dict[str, Any]]:
        self._blocks[index] = block
        if block["type"] != "tool_use":
            return [self._chunk({"content": block["text"]})] if block.get("text") else []
        if self._thinking and not self._calls:
            recent_output.put(f"thinking:{block['id']}", self._thinking)
        at = self._calls[index] = len(self._calls)
        return [self._chunk({"tool_calls": [{"index": at, **tool_call(block["id"], block["name"], "")}]})]

    def _delta(self, index: int, delta: Mapping[str, Any]) -> list[dict[str, Any]]:
        block = self._blocks.get(index, {})
        match delta.get("type"):
            case "text_delta":
                return [self._chunk({"content": delta["text"]})]
            case "thinking_delta":
                block["thinking"] = block.get("thinking", "") + delta["thinking"]
                return [self._chunk({"reasoning_content": delta["thinking"]})]
            case "signature_delta":
                block["signature"] = block.get("signature", "") + delta["signature"]
            case "input_json_delta" if index in self._calls and delta["partial_json"]:
                block.pop("input", None)
                return [self._arguments(index, delta["partial_json"])]
        return []

    def _stop(self, index: int) -> list[dict[str, Any]]:
        block = self._blocks.pop(index, {})
        if block.get("type") in _THINKING:
            self._thinking.append(block)
            # OpenAI's stream accumulator requires an index in every list element.
            return [self._chunk({"thinking_blocks": [{"index": len(self._thinking) - 1, **block}]})]
        if index in self._calls and "input" in block:  # no arguments were streamed
            return [self._arguments(index, encode(block["input"]).decode())]
        return []

    def _arguments(self, index: int, text: str) -> dict[str, Any]:
        return self._chunk({"tool_calls": [{"index": self._calls[index], "function": {"arguments": text}}]})

    def _chunk(self, delta: dict[str, Any], reason: str | None = None) -> dict[str, Any]:
        return {**self._head, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
