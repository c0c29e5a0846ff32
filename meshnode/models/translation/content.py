"""Contents of messages: text, pictures and files, as OpenAI's chat writes them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput


def names(words: str) -> frozenset[str]:
    """Fields, written as one text."""
    return frozenset(words.split())


#: Fields of a chat that another vendor's form has by another name, or lacks because it can't be tuned by them.
CHAT_FIELDS = names(
    "messages model max_tokens max_completion_tokens stop temperature top_p stream stream_options tools tool_choice "
    "parallel_tool_calls user response_format reasoning_effort n frequency_penalty presence_penalty logit_bias "
    "logprobs top_logprobs seed store metadata modalities prediction service_tier verbosity functions function_call"
)


def text_of(content: Any) -> str:
    """All text in a message's content: a string, or parts."""
    if content is None:
        return ""
    if isinstance(content, str):
        return content
    return "".join(str(part.get("text") or "") for part in parts_of(content))


def parts_of(content: Any) -> list[dict[str, Any]]:
    """A content as parts. Raises InvalidInput."""
    if content is None:
        return []
    if isinstance(content, str):
        return [{"type": "text", "text": content}] if content else []
    if not isinstance(content, list) or not all(isinstance(part, dict) for part in content):
        raise InvalidInput("messages: a content is a text or a list of parts")
    return content


def data_url(url: str) -> tuple[str, str] | None:
    """The media type and the base64 of a data URL; None for any other address."""
    if not url.startswith("data:"):
        return None
    head, _, data = url.removeprefix("data:").partition(",")
    kind, _, encoding = head.partition(";")
    if encoding != "base64" or not data:
        raise InvalidInput("messages: a data: address holds base64; write data:image/png;base64,…")
    return kind or "text/plain", data


def address_of(part: Mapping[str, Any]) -> str:
    """Where the picture of an `image_url` part is."""
    image = part.get("image_url")
    url = image.get("url") if isinstance(image, dict) else image
    if not isinstance(url, str):
        raise InvalidInput("messages: an image_url has a url")
    return url


def messages_of(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The messages of a call. Raises InvalidInput."""
    messages = body.get("messages")
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise InvalidInput("messages: this is a list of objects with role and content")
    return messages


def arguments_of(call: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a tool call, which travel as a text of JSON."""
    text = (call.get("function") or {}).get("arguments") or "{}"
    try:
        arguments = msgspec.json.decode(text)
    except UNDECODABLE:
        arguments = None
    if not isinstance(arguments, dict):
        raise InvalidInput("messages: the arguments of a tool call are a JSON object, as a text")
    return arguments


def without(body: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """What is left of a call besides the fields that were dealt with."""
    known = frozenset(names)
    return {name: value for name, value in body.items() if name not in known}
