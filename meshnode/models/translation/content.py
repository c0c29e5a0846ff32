"""Helpers for message content (text, images and files) in OpenAI's chat format."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput


def names(words: str) -> frozenset[str]:
    """Split space-separated field names into a set."""
    return frozenset(words.split())


#: Chat fields that are translated or dropped for other vendors, rather than passed through.
CHAT_FIELDS = names(
    "messages model max_tokens max_completion_tokens stop temperature top_p stream stream_options tools tool_choice "
    "parallel_tool_calls user response_format reasoning_effort n frequency_penalty presence_penalty logit_bias "
    "logprobs top_logprobs seed store metadata modalities prediction service_tier verbosity functions function_call"
)


def text_of(content: Any) -> str:
    """Return the text of a message's content, which is a string or a list of parts."""
    if content is None:
        return ""
    if isinstance(content, str):
        return content
    return "".join(str(part.get("text") or "") for part in parts_of(content))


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
    if encoding != "base64" or not data:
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
    text = (call.get("function") or {}).get("arguments") or "{}"
    try:
        arguments = msgspec.json.decode(text)
    except UNDECODABLE:
        arguments = None
    if not isinstance(arguments, dict):
        raise InvalidInput("messages: tool call arguments must be a string containing a JSON object")
    return arguments


def without(body: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return a copy of the body without the named fields."""
    known = frozenset(names)
    return {name: value for name, value in body.items() if name not in known}
