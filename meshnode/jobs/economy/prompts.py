"""Splits a request into the prefixes that a vendor can cache, and marks them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

from meshnode.models.json_bodies import encode, object_of
from meshnode.models.request_types import Call

MIN_PREFIX_BYTES = 2048  # the lowest minimum of any model is 512 tokens; vendors ignore a mark below theirs
#: Fields that vendors put before the messages, so that they are part of every prefix.
_SETTINGS = ("tools", "tool_choice", "thinking", "reasoning", "reasoning_effort", "text", "response_format")
_OWN_CACHING = (
    b'"cache_control"',
    b'"prompt_cache_breakpoint"',
    b'"prompt_cache_options"',
    b'"prompt_cache_retention"',
)
_MARKABLE = ("text", "input_text", "image", "image_url", "input_image", "document", "tool_use", "tool_result")


class Prefix(NamedTuple):
    """The start of a prompt, up to the end of one message. position: that message's; -1 for a system field."""

    key: int
    size_bytes: int
    position: int


def may_mark(call: Call) -> bool:
    """Return whether a request has its whole conversation, and leaves caching to the vendor's default."""
    is_continued = any(name in call.fields for name in ("previous_response_id", "conversation", "prompt"))
    return call.form != "gemini" and not is_continued and not any(name in call.body for name in _OWN_CACHING)


class Prompt:
    """A chat, Responses or Messages request. Raises InvalidInput.

    prefixes: those that can carry a mark, shortest first. is_stateless: no later request will continue its response.
    """

    def __init__(self, call: Call, *, is_claude: bool, is_stateless: bool) -> None:
        self._is_claude, self._is_responses = is_claude, call.form == "responses"
        self._request = request = object_of(call.body)
        self._field, self._system = ("input", "instructions") if self._is_responses else ("messages", "system")
        given = request.get(self._field)
        self._messages = list(given) if isinstance(given, list) else [{"role": "user", "content": given}]
        system = request.get(self._system)
        # `instructions` take no mark. A developer message does, but a continued response would inherit it.
        is_long = isinstance(system, str) and len(system) >= MIN_PREFIX_BYTES
        self.has_moved_instructions = self._is_responses and is_long and (is_stateless or request.get("store") is False)
        if self.has_moved_instructions:
            self._messages.insert(0, {"role": "developer", "content": request.pop(self._system)})
        head = encode([request.get(name) for name in (*_SETTINGS, self._system)])
        key, size = hash(head), len(head)
        found = [Prefix(key, size, -1)] if call.form == "messages" and self._marked({"content": system}) else []
        for position, message in enumerate(self._messages):
            data = encode(message)
            key, size = hash((key, data)), size + len(data)
            if self._marked(message) is not None:
                found.append(Prefix(key, size, position))
        self.prefixes = [one for one in found if one.size_bytes >= MIN_PREFIX_BYTES]

    def body(self, marks: Collection[Prefix]) -> bytes:
        """Return the request with these prefixes marked."""
        request, messages = dict(self._request), list(self._messages)
        for position in {one.position for one in marks}:
            if position >= 0:
                messages[position] = self._marked(messages[position])
            elif system := self._marked({"content": request[self._system]}):
                request[self._system] = system["content"]
        return encode(request | {self._field: messages})

    def _marked(self, message: Any) -> dict[str, Any] | None:
        """Return a message with a mark on its last block, or None if that takes none."""
        if not isinstance(message, dict):
            return None
        if message.get("role") == "assistant" and (self._is_responses or not self._is_claude):
            return None  # OpenAI accepts none on a model's own output
        field = "output" if message.get("type") == "function_call_output" else "content"
        blocks = message.get(field)
        if isinstance(blocks, str):
            blocks = [{"type": "input_text" if self._is_responses else "text", "text": blocks}]
        if not (isinstance(blocks, list) and blocks and isinstance(last := blocks[-1], dict)):
            return None
        if last.get("type") not in _MARKABLE or not str(last.get("text", "media")).strip():
            return None
        claude, openai = {"cache_control": {"type": "ephemeral"}}, {"prompt_cache_breakpoint": {"mode": "explicit"}}
        return message | {field: [*blocks[:-1], last | (claude if self._is_claude else openai)]}
