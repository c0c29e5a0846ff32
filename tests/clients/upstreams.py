"""A scripted thinking model behind each upstream protocol. It imports nothing from meshnode."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterator
from typing import Any

from tests.clients.scenarios import PNG
from tests.clients.sdk_schemas import validate

SIGNATURE = base64.b64encode(b"signed by the vendor").decode()
_FACTS = {"rain in Oslo": "", "rain in Lima": "", "half past nine": "", PNG: "the image"}
_CALLS = {
    "<tools>": [("forecast", {"city": "Oslo"}), ("forecast", {"city": "Lima"}), ("clock", {})],
    "<tool-images>": [("screenshot", {})],
}


def respond(protocol: str, path: str, body: dict[str, Any], *, translated: bool) -> tuple[int, Any]:
    """Return the status, and a JSON object or a list of events."""
    if path.startswith("messages/count_tokens"):
        return 200, {"input_tokens": 9}
    try:
        streamed = bool(body.get("stream")) or "streamGenerate" in path
        _require(streamed == (", streamed" in json.dumps(body)), "the client ignored the check's streaming mode")
        if translated:
            validate(protocol, body)
        if protocol == "gemini":
            return 200, _gemini(body, streamed)
        handlers = {"chat/completions": _chat, "completions": _completions, "responses": _responses}
        if path == "responses" and translated:
            _require_reasoning(body)
        return 200, handlers.get(path, _messages)(body)
    except ValueError as error:
        return 400, {"type": "error", "error": {"type": "invalid_request_error", "message": f"upstream: {error}"}}


def cut(events: list[Any]) -> list[Any]:
    """End a stream after its first text."""
    return events[: 1 + next(at for at, event in enumerate(events) if "saw" in json.dumps(event))]


def _require(condition: Any, message: str) -> None:
    if not condition:
        raise ValueError(message)


def _id(prefix: str) -> str:
    return f"{prefix}_{uuid.uuid4().hex}"


def _plan(body: dict[str, Any], has_results: bool, schema: Any) -> tuple[str, list[tuple[str, Any]]]:
    """Return the model's text and tool calls."""
    request = json.dumps(body)
    for task, calls in _CALLS.items():
        if task in request and not has_results:
            _require(all(name in json.dumps(body.get("tools")) for name, _ in calls), "a tool is missing")
            return "One moment.", calls
    if "stars" in json.dumps(schema):
        return '{"stars": 4}', []
    request = request.replace(PNG + '\\"', "")  # an image inside a JSON string is only text
    return "saw " + (", ".join(name or fact for fact, name in _FACTS.items() if fact in request) or "nothing"), []


def _halves(text: str) -> tuple[str, str]:
    return text[: len(text) // 2], text[len(text) // 2 :]


def _completions(body: dict[str, Any]) -> Any:
    choice = {"index": 0, "text": _plan(body, False, None)[0], "finish_reason": "stop"}
    if body.get("echo"):
        tokens = len(body["prompt"][0]) + 1
        choice["logprobs"] = {"token_logprobs": [-0.5] * tokens, "top_logprobs": [{"a": -0.5}] * tokens}
    return {"object": "text_completion", "choices": [choice], "usage": {"prompt_tokens": 9, "completion_tokens": 1}}


def _chat(body: dict[str, Any]) -> Any:
    pending: set[str] = set()
    for message in body["messages"]:
        if message["role"] == "tool":
            _require(message["tool_call_id"] in pending, "a tool result without its call")
            pending.remove(message["tool_call_id"])
        else:
            _require(not pending, "a tool call without its result")
            pending = {call["id"] for call in message.get("tool_calls") or ()}
    text, planned = _plan(body, any(one["role"] == "tool" for one in body["messages"]), body.get("response_format"))
    calls = [
        {"id": _id("call"), "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
        for name, arguments in planned
    ]
    head = {"id": _id("chatcmpl"), "object": "chat.completion", "created": 1, "model": body["model"]}
    usage = {"prompt_tokens": 9, "completion_tokens": 5, "total_tokens": 14}
    end = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
    message = {"role": "assistant", "reasoning_content": "Thinking."}
    if not body.get("stream"):
        message |= {"content": text, **({"tool_calls": calls} if calls else {})}
        return {**head, "choices": [{**end, "message": message}], "usage": usage}
    deltas = [message, *({"content": half} for half in _halves(text))]
    for index, call in enumerate(calls):
        first, second = _halves(call["function"]["arguments"])
        deltas.append({"tool_calls": [{**call, "index": index, "function": {**call["function"], "arguments": first}}]})
        deltas.append({"tool_calls": [{"index": index, "function": {"arguments": second}}]})
    head["object"] = "chat.completion.chunk"
    choices = [*({"index": 0, "delta": delta, "finish_reason": None} for delta in deltas), {**end, "delta": {}}]
    return [*({**head, "choices": [choice]} for choice in choices), {**head, "choices": [], "usage": usage}, "[DONE]"]


def _require_reasoning(body: dict[str, Any]) -> None:
    kinds = [item["type"] for item in body["input"]]
    if "function_call" in kinds:
        signed = [item.get("encrypted_content") for item in body["input"][: kinds.index("function_call")]]
        _require(SIGNATURE in signed, "a function call without its reasoning item")


def _responses(body: dict[str, Any]) -> Any:
    text, calls = _plan(body, "function_call_output" in json.dumps(body["input"]), body.get("text"))
    part = {"type": "output_text", "text": text, "annotations": []}
    output = [{"type": "message", "id": _id("msg"), "role": "assistant", "status": "completed", "content": [part]}]
    if calls and "reasoning.encrypted_content" in (body.get("include") or ()):
        output.insert(0, {"type": "reasoning", "id": _id("rs"), "summary": [], "encrypted_content": SIGNATURE})
    for name, arguments in calls:
        ids = {"id": _id("fc"), "call_id": _id("call"), "status": "completed"}
        output.append({"type": "function_call", **ids, "name": name, "arguments": json.dumps(arguments)})
    usage = {"input_tokens": 9, "output_tokens": 5, "total_tokens": 14}
    usage["input_tokens_details"] = {"cached_tokens": 0, "cache_write_tokens": 0}
    usage["output_tokens_details"] = {"reasoning_tokens": 0}
    response = {"id": _id("resp"), "object": "response", "created_at": 1, "model": body["model"], "usage": usage}
    response |= {"status": "completed", "output": output, "tools": [], "tool_choice": "auto"}
    response |= {"parallel_tool_calls": True, "text": body.get("text")}
    if not body.get("stream"):
        return response
    events = enumerate(_response_events(response))
    return [{"type": f"response.{kind}", "sequence_number": number, **fields} for number, (kind, fields) in events]


def _response_events(response: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    yield "created", {"response": {**response, "status": "in_progress", "output": [], "usage": None}}
    for index, item in enumerate(response["output"]):
        position = {"output_index": index, "item_id": item["id"]}
        if item["type"] == "message":
            (part,) = item["content"]
            yield "output_item.added", {"output_index": index, "item": {**item, "content": []}}
            yield "content_part.added", {**position, "content_index": 0, "part": {**part, "text": ""}}
            yield "output_text.delta", {**position, "content_index": 0, "delta": part["text"], "logprobs": []}
        elif item["type"] == "reasoning":
            yield "output_item.added", {"output_index": index, "item": {**item, "encrypted_content": None}}
        else:
            yield "output_item.added", {"output_index": index, "item": {**item, "arguments": ""}}
            yield "function_call_arguments.delta", {**position, "delta": item["arguments"]}
        yield "output_item.done", {"output_index": index, "item": item}
    yield "completed", {"response": response}


def _messages(body: dict[str, Any]) -> Any:
    has_results = False
    for message in body["messages"]:
        blocks = message["content"] if isinstance(message["content"], list) else []
        _require(all(block.get("text") != "" for block in blocks), "an empty text block")
        if any(block["type"] == "tool_use" for block in blocks):
            has_results = True
            _require(blocks[0].get("signature") == SIGNATURE, "a tool call without its thinking block")
    text, calls = _plan(body, has_results, body.get("output_config") or body.get("output_format"))
    content = [{"type": "thinking", "thinking": "Thinking.", "signature": SIGNATURE}] if calls else []
    content.append({"type": "text", "text": text})
    content += [{"type": "tool_use", "id": _id("toolu"), "name": name, "input": arguments} for name, arguments in calls]
    stop = {"stop_reason": "tool_use" if calls else "end_turn", "stop_sequence": None}
    usage = {"input_tokens": 9, "output_tokens": 5}
    head = {"id": _id("msg"), "type": "message", "role": "assistant", "model": body["model"], "usage": usage}
    if not body.get("stream"):
        return {**head, "content": content, **stop}
    events = [{"type": "message_start", "message": {**head, "content": [], **dict.fromkeys(stop)}}, {"type": "ping"}]
    for index, block in enumerate(content):
        empty = {name: "" for name in ("thinking", "signature", "text") if name in block}
        deltas = [{"type": f"{name}_delta", name: block[name]} for name in empty]
        if block["type"] == "tool_use":
            empty, arguments = {"input": {}}, json.dumps(block["input"]) if block["input"] else ""
            deltas = [{"type": "input_json_delta", "partial_json": half} for half in _halves(arguments)]
        events.append({"type": "content_block_start", "index": index, "content_block": block | empty})
        events += [{"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas]
        events.append({"type": "content_block_stop", "index": index})
    return [*events, {"type": "message_delta", "delta": stop, "usage": usage}, {"type": "message_stop"}]


def _gemini(body: dict[str, Any], stream: bool) -> Any:
    has_results = False
    for at, turn in enumerate(body["contents"]):
        if called := [part for part in turn["parts"] if "functionCall" in part]:
            has_results = True
            _require(called[0].get("thoughtSignature") == SIGNATURE, "a function call without its signature")
            results = [part.get("functionResponse", {}).get("name") for part in body["contents"][at + 1]["parts"]]
            _require(results == [part["functionCall"]["name"] for part in called], "results do not match the calls")
    text, calls = _plan(body, has_results, body.get("generationConfig"))
    parts = [{"text": half} for half in _halves(text)]
    parts += [{"functionCall": {"name": name, "args": arguments}} for name, arguments in calls]
    if calls:
        parts[2]["thoughtSignature"] = SIGNATURE
    usage = {"promptTokenCount": 9, "candidatesTokenCount": 5, "totalTokenCount": 14}
    events = [
        {"candidates": [{"content": {"role": "model", "parts": group}}], "usageMetadata": usage}
        for group in ([[part] for part in parts] if stream else [parts])
    ]
    events[-1]["candidates"][0]["finishReason"] = "STOP"
    return events if stream else events[0]
