"""Streams the fields of a compact response. DSPy's listeners find a field only by the markers of its own formats."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dspy.streaming import StreamResponse

from meshnode.integrations.dspy.compact_adapter import CompactAdapter, split_fields

_ORIGINAL_NAME = "__dspy_reasoning_field"  # DSPy 3.5 renames a reasoning field in the prompt


class FieldStream:
    """Takes the place of `dspy.streamify`'s stream for one call, and sends what these listeners would yield."""

    def __init__(self, stream: Any, listeners: Sequence[Any], adapter: CompactAdapter) -> None:
        self._stream = stream
        self._listeners = [one for one in listeners if one.allow_reuse or not one.stream_end]
        self._adapter = adapter
        self._text = ""
        self._sent: dict[str, int] = {}  # characters, by field

    async def send(self, value: Any) -> None:
        """Replace a chunk of the response's text by those of its fields. Anything else passes."""
        choice = next(iter(getattr(value, "choices", None) or ()), None)
        if choice is None or not (choice.delta.content or choice.finish_reason):
            await self._stream.send(value)
            return
        self._text += choice.delta.content or ""
        is_final = bool(choice.finish_reason)
        fields = split_fields(self._text if is_final else self._certain_text(), self._adapter.outputs)
        for number, (name, text) in enumerate(fields, 1):
            await self._send_field(name, text, is_last=is_final or number < len(fields))

    def _certain_text(self) -> str:
        """Return the text without a last line that may become a label."""
        earlier, _, last_line = self._text.rpartition("\n")
        return earlier if any(name.startswith(last_line) for name in self._adapter.outputs) else self._text

    async def _send_field(self, name: str, text: str, *, is_last: bool) -> None:
        original = self._adapter.outputs[name].json_schema_extra.get(_ORIGINAL_NAME, name)
        chunk = text[self._sent.get(name, 0) :]
        if not (chunk or is_last):
            return
        self._sent[name] = len(text)
        for listener in [one for one in self._listeners if one.signature_field_name == original]:
            listener.stream_start = True
            listener.stream_end = is_last
            if is_last:
                self._listeners.remove(listener)
            await self._stream.send(StreamResponse(listener.predict_name, original, chunk, is_last))
