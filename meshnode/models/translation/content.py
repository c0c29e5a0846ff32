"""Helpers for message content (text, images and files) in OpenAI's chat format."""

from __future__ import annotations

import mimetypes
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode
from meshnode.models.translation.fields import unsupported


def text_of(content: Any) -> str:
    """Return the text of a message's content, which is a string or a list of parts."""
    if content is None:
        return ""
    if isinstance(content, str):
        return content
    return "\n\n".join(part["text"] for part in parts_of(content) if part.get("text"))


def parts_of(content: Any) -> list[dict[str, Any]]:
    """Normalize message content to a list of parts. Raises InvalidInput."""
    if content is None:
        return []
    if isinstance(content, str):
        return [{"type": "text", "text": content}] if content else []
    if not isinstance(content, list) or not all(isinstance(part, dict) for part in content):
        raise InvalidInput("messages: content must be a string or a list of parts")
    return content


def data_url(url: str) -> tuple[str, str] | None:
    """Return a data URL's media type and base64 payload, or None for any other URL."""
    if not url.startswith("data:"):
        return None
    head, _, data = url.removeprefix("data:").partition(",")
    kind, _, encoding = head.partition(";")
    if not encoding.endswith("base64") or not data:
        raise InvalidInput("messages: a data URL must be base64-encoded, as in data:image/png;base64,…")
    return kind or "text/plain", data


def address_of(part: Mapping[str, Any]) -> str:
    """Return the URL of an `image_url` part."""
    image = part.get("image_url")
    url = image.get("url") if isinstance(image, dict) else image
    if not isinstance(url, str):
        raise InvalidInput("messages: an image_url part must have a url")
    return url


def messages_of(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a request's messages. Raises InvalidInput."""
    messages = body.get("messages")
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise InvalidInput("messages: must be a list of objects with role and content")
    return messages


def arguments_of(call: Mapping[str, Any]) -> dict[str, Any]:
    """Decode a tool call's JSON-encoded arguments."""
    arguments = json_object(call["function"].get("arguments") or "{}")
    if arguments is None:
        raise InvalidInput("messages: tool call arguments must be a string containing a JSON object")
    return arguments


def without(body: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return a copy of the body without the named fields."""
    known = frozenset(names)
    return {name: value for name, value in body.items() if name not in known}


def only(body: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return those of the named fields that are set."""
    return {name: body[name] for name in names if body.get(name) is not None}


def json_object(text: str) -> dict[str, Any] | None:
    """Decode a JSON object. Return None for any other text."""
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except UNDECODABLE:
        return None


def tool_call(call_id: str, name: str, arguments: Any, extra_content: Any = None) -> dict[str, Any]:
    """Build a tool call. `extra_content` holds Gemini's thought signature."""
    text = arguments if isinstance(arguments, str) else encode(arguments).decode()
    call = {"id": call_id, "type": "function", "function": {"name": name, "arguments": text}}
    return {**call, "extra_content": extra_content} if extra_content else call


def file_part(url: str, filename: str | None) -> dict[str, Any]:
    """Build a file part. OpenAI requires a file name."""
    return {"type": "file", "file": {"file_data": url, "filename": filename or "document.pdf"}}


def file_url(part: Mapping[str, Any]) -> str:
    """Return a file part's URL. Bare base64 becomes a data URL."""
    data: str | None = part["file"].get("file_data")
    if not data:
        raise unsupported("messages", "file_id", "send the file inline")
    if ":" in data[:10]:
        return data
    return f"data:{mimetypes.guess_type(part['file'].get('filename') or '')[0] or 'application/pdf'};base64,{data}"


def message_parts(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a message's non-empty parts, with its `name` and `refusal` as text. Raises InvalidInput."""
    role = message.get("role")
    if role not in ("system", "developer", "user", "assistant", "tool"):
        raise unsupported("messages", f"the role {role!r}")
    for name in only(message, "function_call", "audio"):
        raise unsupported("messages", name)
    parts = [*parts_of(message.get("content")), *parts_of(message.get("refusal"))]
    parts = [{"type": "text", "text": part["refusal"]} if part["type"] == "refusal" else part for part in parts]
    parts = [part for part in parts if part["type"] != "text" or part["text"].strip()]
    if role in ("system", "developer") and any(part["type"] != "text" for part in parts):
        raise unsupported("messages", "media in a system message", "move it to a user message")
    if role == "user" and message.get("name"):
        parts.insert(0, {"type": "text", "text": f"{message['name']}:"})
    return parts


def offered_tools(body: Mapping[str, Any]) -> tuple[list[dict[str, Any]], Any]:
    """Return a request's tools and tool choice, with `allowed_tools` applied. Raises InvalidInput."""
    tools, choice = body.get("tools") or [], body.get("tool_choice")
    if any("custom" in tool for tool in tools):
        raise unsupported("tools", "a custom tool", "use a function tool, or the Responses API")
    if isinstance(choice, dict) and (allowed := choice.get("allowed_tools")):
        names = {tool["function"]["name"] for tool in allowed["tools"]}
        tools, choice = [tool for tool in tools if tool["function"]["name"] in names], allowed["mode"]
    if not isinstance(choice, dict) and choice not in (None, "auto", "required", "none"):
        raise unsupported("tool_choice", repr(choice), "use auto, required, none or a function")
    return tools, choice


def response_format(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the requested `json_schema` object, {} for any JSON, or None for text. Raises InvalidInput."""
    wanted = body.get("response_format") or {"type": "text"}
    if wanted["type"] not in ("text", "json_object", "json_schema"):
        raise unsupported("response_format", repr(wanted["type"]))
    spec = dict(wanted.get("json_schema") or {})
    if spec.get("schema"):
        spec["schema"] = only(spec, "description") | spec["schema"]
    return None if wanted["type"] == "text" else spec
