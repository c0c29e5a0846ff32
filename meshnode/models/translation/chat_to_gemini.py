"""Translates OpenAI chat and embedding requests to the Gemini API, and the responses back."""

from __future__ import annotations

import base64
import mimetypes
import re
import struct
import time
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from meshnode.errors import InvalidInput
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
)
from meshnode.models.translation.failures import generation_failed, raise_if_error, reading_request, reading_response
from meshnode.models.translation.fields import CHAT_TO_GEMINI, unsupported
from meshnode.models.translation.reasoning import budget_of
from meshnode.models.translation.recent_output import recent_output
from meshnode.models.translation.stream import Translator

#: Google's placeholder for a function call whose signature is unavailable, for example one by another model.
NO_SIGNATURE = "skip_thought_signature_validator"
_BEFORE_GEMINI_3 = re.compile(r"gemini-[12]\b|gemma")
_SAMPLING_FIELDS = {
    "temperature": "temperature",
    "top_p": "topP",
    "top_k": "topK",
    "top_logprobs": "logprobs",
    "n": "candidateCount",
    "seed": "seed",
    "frequency_penalty": "frequencyPenalty",
    "presence_penalty": "presencePenalty",
}
_FINISHED = {"MAX_TOKENS": "length", "STOP": "stop"}  # other reasons are failures or content filters
_FAILED = ("MALFORMED_", "MISSING_", "UNEXPECTED_", "TOO_MANY_", "OTHER")
_MODES = {"auto": "AUTO", "required": "ANY", "none": "NONE"}


@reading_request()
def to_gemini(body: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Convert a chat request to a generateContent request. Raises InvalidInput for unsupported features."""
    payload = CHAT_TO_GEMINI.apply(body)
    system: list[dict[str, Any]] = []
    calls: list[dict[str, Any]] = []  # of the latest assistant turn
    contents = payload["contents"] = []
    for role, group in groupby(messages_of(body), lambda message: message["role"]):
        messages = list(group)
        if role in ("system", "developer"):
            system += [part for message in messages for part in message_parts(message)]
        elif role == "tool":
            contents += _tool_results(messages, calls)
        else:
            if role == "assistant":
                calls = [call for message in messages for call in message.get("tool_calls") or ()]
            parts = [_part(part) for message in messages for part in message_parts(message)]
            if parts := parts + (_function_calls(calls, model) if role == "assistant" else []):
                contents.append({"role": "model" if role == "assistant" else "user", "parts": parts})
    if system:
        payload["systemInstruction"] = {"parts": [{"text": text_of(system)}]}
    if config := _config(body, model):
        payload["generationConfig"] = config | payload.get("generationConfig", {})
    if (tier := body.get("service_tier")) in ("flex", "priority", "fast"):
        payload["serviceTier"] = "flex" if tier == "flex" else "priority"
    tools, choice = offered_tools(body)
    if tools:
        payload["tools"] = [{"functionDeclarations": [_tool(tool) for tool in tools]}]
        if choice is not None:
            payload["toolConfig"] = {"functionCallingConfig": _choice(choice)}
    return payload


def _function_calls(calls: list[dict[str, Any]], model: str) -> list[dict[str, Any]]:
    parts: list[dict[str, Any]] = []
    for call in calls:
        parts.append({"functionCall": {"name": call["function"]["name"], "args": arguments_of(call)}})
        returned = ((call.get("extra_content") or {}).get("google") or {}).get("thought_signature")
        if signature := returned or recent_output.get(f"signature:{call['id']}"):
            parts[-1]["thoughtSignature"] = signature
    if parts and not _BEFORE_GEMINI_3.search(model):
        parts[0].setdefault("thoughtSignature", NO_SIGNATURE)
    return parts


def _tool_results(messages: list[dict[str, Any]], calls: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Convert tool results to one turn, plus a turn with their media. Gemini matches them by name and position."""
    positions = {call["id"]: at for at, call in enumerate(calls)}
    for unknown in {message["tool_call_id"] for message in messages} - positions.keys():
        raise InvalidInput(f"messages: the tool result {unknown!r} must follow the assistant message with its call")
    results: list[dict[str, Any]] = []
    media: list[dict[str, Any]] = []
    for message in sorted(messages, key=lambda message: positions[message["tool_call_id"]]):
        name, parts = calls[positions[message["tool_call_id"]]]["function"]["name"], message_parts(message)
        results.append({"functionResponse": {"name": name, "response": {"result": text_of(parts)}}})
        if attached := [_part(part) for part in parts if part["type"] != "text"]:
            media += [{"text": f"Result of tool call {len(results)} ({name}):"}, *attached]
    return [{"role": "user", "parts": parts} for parts in (results, media) if parts]


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    match part["type"]:
        case "text":
            return {"text": part["text"]}
        case "image_url":
            return _data(address_of(part))
        case "file":
            return _data(file_url(part))
        case "input_audio" if audio := part["input_audio"]:
            return {"inlineData": {"mimeType": f"audio/{audio['format']}", "data": audio["data"]}}
        case kind:
            raise unsupported("messages", f"content of type {kind!r}")


def _data(url: str) -> dict[str, Any]:
    found = data_url(url)
    if found is None:
        media_type = mimetypes.guess_type(url.partition("?")[0])[0]
        return {"fileData": {"fileUri": url, **({"mimeType": media_type} if media_type else {})}}
    return {"inlineData": {"mimeType": found[0], "data": found[1]}}


def _config(body: Mapping[str, Any], model: str) -> dict[str, Any]:
    config = {there: body[here] for here, there in _SAMPLING_FIELDS.items() if body.get(here) is not None}
    if limit := body.get("max_completion_tokens") or body.get("max_tokens"):
        config["maxOutputTokens"] = limit
    if stop := body.get("stop"):
        config["stopSequences"] = [stop] if isinstance(stop, str) else stop
    if body.get("logprobs"):
        config["responseLogprobs"] = True
    if (wanted := response_format(body)) is not None:
        config["responseMimeType"] = "application/json"
        if schema := wanted.get("schema"):
            config["responseJsonSchema"] = schema
    if thinking := _thinking_config(body.get("thinking") or {}, body.get("reasoning_effort"), model):
        config["thinkingConfig"] = thinking
    return config


def _thinking_config(thinking: Mapping[str, Any], effort: str | None, model: str) -> dict[str, Any]:
    """Build the thinking configuration for a Gemini model.

    Gemini 2.5 takes a budget, and later models also take a level. Thinking cannot be disabled on Pro models.
    """
    is_pro = "-pro" in model
    effort = "none" if thinking.get("type") == "disabled" else effort
    config: dict[str, Any] = {"includeThoughts": True} if (thinking or effort) and effort != "none" else {}
    if "budget_tokens" in thinking:
        config["thinkingBudget"] = min(thinking["budget_tokens"], 32768 if is_pro else 24576)
    elif effort:
        budget = budget_of(effort)
        if _BEFORE_GEMINI_3.search(model):
            config["thinkingBudget"] = max(budget, 128 if is_pro else 0)
        elif effort in ("none", "minimal"):
            config["thinkingLevel"] = "low" if is_pro else "minimal"
        else:
            levels = ("low",) if "gemini-3-pro" in model else ("low", "medium")
            config["thinkingLevel"] = effort if effort in levels else "high"
    return config


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    function = tool.get("function")
    if not isinstance(function, dict):
        raise unsupported("tools", f"a tool of type {tool.get('type')!r}")
    payload = {"name": function.get("name"), "description": function.get("description") or ""}
    if function.get("parameters"):
        payload["parametersJsonSchema"] = function["parameters"]
    return payload


def _choice(choice: Any) -> dict[str, Any]:
    if isinstance(choice, dict):
        return {"mode": "ANY", "allowedFunctionNames": [(choice.get("function") or {}).get("name")]}
    return {"mode": _MODES.get(str(choice), "AUTO")}


@reading_response()
def to_chat(response: Mapping[str, Any], model: str, request: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a generateContent response to the completion for a chat request."""
    raise_if_error(response)
    choices = []
    for at, candidate in enumerate(_candidates(response)):
        message = {"role": "assistant", "content": None, **_message(candidate, 0, request)}
        reason = _finish_reason(candidate, "tool_calls" in message) or "stop"
        choices.append({"index": at, "message": message, "finish_reason": reason, "logprobs": _logprobs(candidate)})
    if not choices:
        raise generation_failed("it has no candidates")
    head = {
        "id": response.get("responseId") or _new_call_id(),
        "object": "chat.completion",
        "created": int(time.time()),
    }
    return {**head, "model": model, "choices": choices, "usage": usage(response.get("usageMetadata") or {})}


def usage(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Convert usage to the chat format. Reasoning counts as completion tokens; missing counters are 0."""
    prompt = payload.get("promptTokenCount") or 0
    thoughts = payload.get("thoughtsTokenCount") or 0
    completion = (payload.get("candidatesTokenCount") or 0) + thoughts
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": payload.get("cachedContentTokenCount") or 0},
        "completion_tokens_details": {"reasoning_tokens": thoughts},
    }


def _candidates(response: Mapping[str, Any]) -> list[dict[str, Any]]:
    blocked = (response.get("promptFeedback") or {}).get("blockReason")
    return response.get("candidates") or ([{"finishReason": "SAFETY"}] if blocked else [])


def _message(candidate: Mapping[str, Any], calls_before: int, request: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a candidate to chat message fields, omitting absent ones."""
    message: dict[str, Any] = {}
    for part in (candidate.get("content") or {}).get("parts") or ():
        if (text := part.get("text")) is not None:
            name = "reasoning_content" if part.get("thought") else "content"
            message[name] = message.get(name, "") + text
        elif data := part.get("inlineData"):
            url = f"data:{data['mimeType']};base64,{data['data']}"
            message.setdefault("images", []).append({"type": "image_url", "image_url": {"url": url}})
        elif function_call := part.get("functionCall"):
            if request.get("parallel_tool_calls") is False and (calls_before or "tool_calls" in message):
                continue  # Gemini has no such option; the model can repeat the call on its next turn
            call = tool_call(_new_call_id(), function_call["name"], function_call.get("args") or {})
            if signature := part.get("thoughtSignature"):
                call["extra_content"] = {"google": {"thought_signature": signature}}
                recent_output.put(f"signature:{call['id']}", signature)
            message.setdefault("tool_calls", []).append(call)
    return message


def _finish_reason(candidate: Mapping[str, Any], has_calls: bool) -> str | None:
    reason = candidate.get("finishReason")
    if reason is None:
        return None
    if reason.startswith(_FAILED):
        raise generation_failed(f"{reason} {candidate.get('finishMessage', '')}")
    return "tool_calls" if has_calls and reason == "STOP" else _FINISHED.get(reason, "content_filter")


def _logprobs(candidate: Mapping[str, Any]) -> dict[str, Any] | None:
    if not (result := candidate.get("logprobsResult")):
        return None
    content = [{**_token(token), "top_logprobs": []} for token in result.get("chosenCandidates", ())]
    for entry, top in zip(content, result.get("topCandidates", ()), strict=False):
        entry["top_logprobs"] = [_token(token) for token in top.get("candidates", ())]
    return {"content": content, "refusal": None}


def _token(token: Mapping[str, Any]) -> dict[str, Any]:
    text = token.get("token", "")
    return {"token": text, "logprob": token.get("logProbability", 0.0), "bytes": list(text.encode())}


def _new_call_id() -> str:
    return f"call_{uuid.uuid4().hex[:24]}"


class GeminiToChatStream(Translator):
    """Translates streamGenerateContent events to chat chunks."""

    def __init__(self, model: str, request: Mapping[str, Any]) -> None:
        self._head = {
            "id": f"chatcmpl-{uuid.uuid4().hex}",
            "object": "chat.completion.chunk",
            "created": int(time.time()),
            "model": model,
        }
        self._request = only(request, "parallel_tool_calls")
        self._counts: Counter[tuple[int, str]] = Counter()  # list elements sent, by candidate and field
        self._finished: dict[int, bool] = {}  # by candidate
        self._usage: Mapping[str, Any] = {}

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the chunks for one event."""
        self._usage = event.get("usageMetadata") or self._usage
        chunks: list[dict[str, Any]] = []
        for at, candidate in enumerate(_candidates(event)):
            index = candidate.get("index", at)
            delta = _message(candidate, self._counts[index, "tool_calls"], self._request)
            for name in ("tool_calls", "images"):
                for element in delta.get(name, ()):
                    element["index"] = self._counts[index, name]
                    self._counts[index, name] += 1
            if index not in self._finished:
                delta["role"] = "assistant"
            reason = _finish_reason(candidate, self._counts[index, "tool_calls"] > 0)
            self._finished[index] = self._finished.get(index) or reason is not None
            self.is_complete = all(self._finished.values())
            choice = {"index": index, "delta": delta, "finish_reason": reason, "logprobs": _logprobs(candidate)}
            chunks.append({**self._head, "choices": [choice]})
        return chunks

    def end(self) -> list[dict[str, Any]]:
        """Return the chunk with the token usage."""
        return [{**self._head, "choices": [], "usage": usage(self._usage)}] if self._usage else []


def to_embeddings(body: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Convert an embeddings request to a batchEmbedContents request."""
    texts = body.get("input")
    inputs = [texts] if isinstance(texts, str) else texts
    if not isinstance(inputs, list) or not inputs or not all(isinstance(text, str) for text in inputs):
        raise InvalidInput("input: must be a string or a non-empty list of strings for this model")
    options = {"outputDimensionality": body["dimensions"]} if body.get("dimensions") else {}
    common = {"model": f"models/{model}", **options}
    return {"requests": [{**common, "content": {"parts": [{"text": text}]}} for text in inputs]}


@reading_response()
def from_embeddings(response: Mapping[str, Any], model: str, encoding: Any) -> dict[str, Any]:
    """Convert Gemini embeddings to OpenAI's format, base64-encoded if requested."""
    vectors = [one["values"] for one in response["embeddings"]]
    data = [
        {"object": "embedding", "index": at, "embedding": _packed(one) if encoding == "base64" else one}
        for at, one in enumerate(vectors)
    ]
    tokens = (response.get("usageMetadata") or {}).get("promptTokenCount") or 0
    return {"object": "list", "data": data, "model": model, "usage": {"prompt_tokens": tokens, "total_tokens": tokens}}


def _packed(vector: Sequence[float]) -> str:
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()
