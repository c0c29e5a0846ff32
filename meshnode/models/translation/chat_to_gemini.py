"""Translates OpenAI chat and embedding requests to the Gemini API, and the responses back."""

from __future__ import annotations

import base64
import struct
import time
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.translation.chat_to_anthropic import tool_call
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

_TUNING = {
    "temperature": "temperature",
    "top_p": "topP",
    "n": "candidateCount",
    "seed": "seed",
    "frequency_penalty": "frequencyPenalty",
    "presence_penalty": "presencePenalty",
}
_FINISHED = {"MAX_TOKENS": "length", "STOP": "stop"}  # all other reasons map to content_filter
_MODES = {"auto": "AUTO", "required": "ANY", "none": "NONE"}


def to_gemini(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat request to a generateContent request. Raises InvalidInput for unsupported features."""
    system: list[str] = []
    contents: list[dict[str, Any]] = []
    names: dict[str, str] = {}  # tool names by call id, because Gemini matches results by name
    for message in messages_of(body):
        role = message.get("role")
        if role in ("system", "developer"):
            system.append(text_of(message.get("content")))
            continue
        turn = "model" if role == "assistant" else "user"
        parts = _parts(message, names)
        if contents and contents[-1]["role"] == turn:
            contents[-1]["parts"] += parts
        elif parts:
            contents.append({"role": turn, "parts": parts})
    payload = {**without(body, CHAT_FIELDS), "contents": contents}
    if system:
        payload["systemInstruction"] = {"parts": [{"text": "\n\n".join(system)}]}
    if config := _config(body):
        payload["generationConfig"] = {**config, **(payload.get("generationConfig") or {})}
    if tools := body.get("tools"):
        payload["tools"] = [{"functionDeclarations": [_tool(tool) for tool in tools]}]
        if (choice := body.get("tool_choice")) is not None:
            payload["toolConfig"] = {"functionCallingConfig": _choice(choice)}
    return payload


def _parts(message: Mapping[str, Any], names: dict[str, str]) -> list[dict[str, Any]]:
    if message.get("role") == "tool":
        identity = str(message.get("tool_call_id"))
        result = {"result": text_of(message.get("content"))}
        return [{"functionResponse": {"name": names.get(identity, identity), "response": result}}]
    parts = [_part(part) for part in parts_of(message.get("content"))]
    for call in message.get("tool_calls") or ():
        name = str((call.get("function") or {}).get("name"))
        names[str(call.get("id"))] = name
        part: dict[str, Any] = {"functionCall": {"name": name, "args": arguments_of(call)}}
        # Newer models reject a function call that is sent back without its thought signature.
        if signature := ((call.get("extra_content") or {}).get("google") or {}).get("thought_signature"):
            part["thoughtSignature"] = signature
        parts.append(part)
    return parts


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    match part.get("type"):
        case "text" | "refusal":
            return {"text": part.get("text") or part.get("refusal") or ""}
        case "image_url":
            return _data(address_of(part))
        case "file" if file := (part.get("file") or {}).get("file_data"):
            return _data(file)
        case "input_audio" if audio := part.get("input_audio"):
            return {"inlineData": {"mimeType": f"audio/{audio.get('format')}", "data": audio.get("data")}}
        case kind:
            raise InvalidInput(f"messages: this model accepts text, images, audio and files, but not {kind}")


def _data(url: str) -> dict[str, Any]:
    found = data_url(url)
    if found is None:
        return {"fileData": {"fileUri": url}}
    return {"inlineData": {"mimeType": found[0], "data": found[1]}}


def _config(body: Mapping[str, Any]) -> dict[str, Any]:
    config = {there: body[here] for here, there in _TUNING.items() if body.get(here) is not None}
    if limit := body.get("max_completion_tokens") or body.get("max_tokens"):
        config["maxOutputTokens"] = limit
    if stop := body.get("stop"):
        config["stopSequences"] = [stop] if isinstance(stop, str) else stop
    wanted = body.get("response_format") or {}
    if wanted.get("type") in ("json_object", "json_schema"):
        config["responseMimeType"] = "application/json"
        if schema := (wanted.get("json_schema") or {}).get("schema"):
            config["responseJsonSchema"] = schema
    if (effort := body.get("reasoning_effort")) in ("low", "medium", "high"):
        config["thinkingConfig"] = {"thinkingLevel": effort}
    return config


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    function = tool.get("function")
    if not isinstance(function, dict):
        raise InvalidInput("tools: this model only accepts function tools")
    payload = {"name": function.get("name"), "description": function.get("description") or ""}
    if function.get("parameters"):
        payload["parametersJsonSchema"] = function["parameters"]
    return payload


def _choice(choice: Any) -> dict[str, Any]:
    if isinstance(choice, dict):
        return {"mode": "ANY", "allowedFunctionNames": [(choice.get("function") or {}).get("name")]}
    return {"mode": _MODES.get(str(choice), "AUTO")}


def to_chat(response: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Convert a generateContent response to a chat completion."""
    choices = []
    for at, candidate in enumerate(response.get("candidates") or ()):
        message = {"role": "assistant", "content": None, **_message(candidate, 0)}
        choices.append({"index": at, "message": message, "finish_reason": _finished(candidate), "logprobs": None})
    if not choices:  # the prompt was blocked
        message = {"role": "assistant", "content": None}
        choices = [{"index": 0, "message": message, "finish_reason": "content_filter", "logprobs": None}]
    head = {"id": response.get("responseId") or _identity(), "object": "chat.completion", "created": int(time.time())}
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


def _message(candidate: Mapping[str, Any], calls_before: int) -> dict[str, Any]:
    """Convert a candidate to chat message fields, omitting absent ones."""
    parts = (candidate.get("content") or {}).get("parts") or ()
    response: dict[str, Any] = {}
    calls: list[dict[str, Any]] = []
    for part in parts:
        if (text := part.get("text")) is not None:
            name = "reasoning_content" if part.get("thought") else "content"
            response[name] = response.get(name, "") + text
        elif called := part.get("functionCall"):
            call = tool_call(called.get("id") or _identity(), called.get("name"), called.get("args") or {})
            if signature := part.get("thoughtSignature"):
                call["extra_content"] = {"google": {"thought_signature": signature}}
            calls.append({"index": calls_before + len(calls), **call})
    if calls:
        response["tool_calls"] = calls
    return response


def _finished(candidate: Mapping[str, Any]) -> str | None:
    reason = candidate.get("finishReason")
    if reason is None:
        return None
    called = any("functionCall" in part for part in (candidate.get("content") or {}).get("parts") or ())
    return "tool_calls" if called and reason == "STOP" else _FINISHED.get(reason, "content_filter")


def _identity() -> str:
    return f"call_{uuid.uuid4().hex[:24]}"


class ChatOfGemini:
    """Translates streamGenerateContent events to chat chunks."""

    def __init__(self, model: str) -> None:
        self._head = {
            "id": f"chatcmpl-{uuid.uuid4().hex}",
            "object": "chat.completion.chunk",
            "created": int(time.time()),
            "model": model,
        }
        self._calls = 0

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the chunks for one event."""
        if error := event.get("error"):
            return [{"error": error}]
        chunks: list[dict[str, Any]] = []
        finished = False
        for at, candidate in enumerate(event.get("candidates") or ()):
            delta = _message(candidate, self._calls)
            self._calls += len(delta.get("tool_calls", ()))
            reason = _finished(candidate)
            if reason == "stop" and self._calls:
                reason = "tool_calls"
            finished = finished or reason is not None
            choice = {"index": candidate.get("index", at), "delta": delta, "finish_reason": reason}
            chunks.append({**self._head, "choices": [choice]})
        if finished and (payload := event.get("usageMetadata")):
            chunks.append({**self._head, "choices": [], "usage": usage(payload)})
        return chunks

    def end(self) -> list[dict[str, Any]]:
        """Return no chunks, since none are pending at the end."""
        return []


def to_embeddings(body: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Convert an embeddings request to a batchEmbedContents request."""
    texts = body.get("input")
    inputs = [texts] if isinstance(texts, str) else texts
    if not isinstance(inputs, list) or not inputs or not all(isinstance(text, str) for text in inputs):
        raise InvalidInput("input: must be a string or a non-empty list of strings for this model")
    options = {"outputDimensionality": body["dimensions"]} if body.get("dimensions") else {}
    common = {"model": f"models/{model}", **options}
    return {"requests": [{**common, "content": {"parts": [{"text": text}]}} for text in inputs]}


def from_embeddings(response: Mapping[str, Any], model: str, encoding: Any) -> dict[str, Any]:
    """Convert Gemini embeddings to OpenAI's format, base64-encoded if requested."""
    vectors = [one.get("values") or [] for one in response.get("embeddings") or ()]
    data = [
        {"object": "embedding", "index": at, "embedding": _packed(one) if encoding == "base64" else one}
        for at, one in enumerate(vectors)
    ]
    return {"object": "list", "data": data, "model": model, "usage": {"prompt_tokens": 0, "total_tokens": 0}}


def _packed(vector: Sequence[float]) -> str:
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()
