"""Translates OpenAI Responses API requests to extended chat. `responses_output` translates the results back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.models.translation.content import file_part, only, parts_of, tool_call
from meshnode.models.translation.failures import reading_request
from meshnode.models.translation.fields import RESPONSES_TO_CHAT, unsupported
from meshnode.models.translation.reasoning import restore_reasoning
from meshnode.models.translation.recent_output import recent_output
from meshnode.models.translation.responses_tools import ResponsesTools, function_name


@reading_request()
def to_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Responses request to a chat request. Raises InvalidInput for unsupported features."""
    payload = RESPONSES_TO_CHAT.apply(body)
    items = [{"role": "user", "content": body["input"]}] if isinstance(body.get("input"), str) else body.get("input")
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise InvalidInput("input: must be a string or a list of items")
    if instructions := body.get("instructions"):
        items = [{"role": "system", "content": instructions}, *items]
    payload["messages"] = _messages([_resolve(item) for item in items])
    if body.get("stream"):
        payload["stream_options"] = {"include_usage": True}
    if body.get("max_output_tokens") is not None:
        payload["max_completion_tokens"] = body["max_output_tokens"]
    if effort := (body.get("reasoning") or {}).get("effort"):
        payload["reasoning_effort"] = effort
    if body.get("top_logprobs") or "message.output_text.logprobs" in (body.get("include") or ()):
        payload |= {"logprobs": True, **only(body, "top_logprobs")}
    if tools := ResponsesTools(body).chat_fields(body.get("tool_choice")):
        payload |= tools | only(body, "parallel_tool_calls")
    text = body.get("text") or {}
    wanted = text.get("format") or {"type": "text"}
    if wanted["type"] == "json_schema":
        schema = only(wanted, "name", "description", "schema", "strict")
        payload["response_format"] = {"type": "json_schema", "json_schema": schema}
    elif wanted["type"] != "text":
        payload["response_format"] = wanted
    return payload | only(text, "verbosity")


def _resolve(item: dict[str, Any]) -> dict[str, Any]:
    """Replace an item reference, whose `type` is optional, by the stored item."""
    if "role" in item or item.get("type") not in ("item_reference", None):
        return item
    if (stored := recent_output.get(f"item:{item['id']}")) is None:
        raise InvalidInput(
            f"input: item_reference {item['id']!r} was not found at this endpoint; "
            "send the item itself, which clients do if `store` is false"
        )
    return dict(stored)


def _messages(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = []
    extras: dict[str, Any] = {}

    def assistant() -> dict[str, Any]:
        """Return the current assistant message. All output items of a turn share one."""
        if not messages or messages[-1]["role"] != "assistant":
            messages.append({"role": "assistant", "content": []})
        return messages[-1]

    for item in items:
        match kind := item.get("type") or "message":
            case "message" if item["role"] == "assistant":
                assistant()["content"] += _parts(item.get("content"))
            case "message":
                role = "system" if item["role"] == "developer" else item["role"]
                messages.append({"role": role, "content": _parts(item.get("content"))})
            case "function_call" | "custom_tool_call":
                arguments = {"input": item["input"]} if kind == "custom_tool_call" else item.get("arguments") or "{}"
                name = function_name(item["name"], item.get("namespace"))
                call = tool_call(item["call_id"], name, arguments, extras.get(item["call_id"]))
                assistant().setdefault("tool_calls", []).append(call)
            case "function_call_output" | "custom_tool_call_output":
                messages.append({"role": "tool", "tool_call_id": item["call_id"], "content": _parts(item["output"])})
            case "tool_search_call" if item.get("execution") == "client":
                call = tool_call(item["call_id"], "tool_search", item["arguments"], extras.get(item["call_id"]))
                assistant().setdefault("tool_calls", []).append(call)
            case "tool_search_output" if item.get("execution") == "client":
                found = f"Tools found: {', '.join(ResponsesTools(item).declared) or 'none'}"
                messages.append({"role": "tool", "tool_call_id": item["call_id"], "content": found})
            case "additional_tools" | "tool_search_call" | "tool_search_output":
                pass  # ResponsesTools collects the tools that these declare
            case "reasoning":
                text = "".join(part["text"] for part in item.get("content") or item.get("summary") or ())
                extras |= restore_reasoning(assistant(), text, item.get("encrypted_content"))
            case _:
                raise unsupported("input", f"an item of type {kind!r}")
    return [one for one in messages if one["role"] != "assistant" or one["content"] or "tool_calls" in one]


def _parts(content: Any) -> list[dict[str, Any]]:
    return [_part(part) | only(part, "cache_control") for part in parts_of(content)]


def _part(part: Mapping[str, Any]) -> dict[str, Any]:
    if part.get("file_id"):
        raise unsupported("input", "file_id", "send the file inline")
    match part.get("type"):
        case "input_text" | "output_text" | "text" | "refusal":
            return {"type": "text", "text": part.get("text") or part.get("refusal") or ""}
        case "input_image":
            return {"type": "image_url", "image_url": {"url": part["image_url"], **only(part, "detail")}}
        case "input_file":
            return file_part(part.get("file_url") or part["file_data"], part.get("filename"))
        case "input_audio":
            return dict(part)
        case kind:
            raise unsupported("input", f"content of type {kind!r}")
