"""Streams the fields of a compact response. DSPy's listeners find a field only by the markers of its own formats."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import dspy

from meshnode.integrations.dspy.compact_adapter import CompactAdapter, labels_of

_ORIGINAL_NAME = "__dspy_reasoning_field"  # DSPy 3.5 renames a reasoning field in the prompt


class FieldStream:
    """Takes the place of `dspy.streamify`'s stream for one call, and sends what these listeners would yield."""

    def __init__(self, stream: Any, listeners: Sequence[Any], adapter: CompactAdapter) -> None:
        self._stream = stream
        self._listeners = [one for one in listeners if one.allow_reuse or not one.stream_end]
        self._adapter = adapter
        self._field: str | None = None
        self._has_text = False  # some of that field has been sent
        self._unsent = ""

    async def send(self, value: Any) -> None:
        """Replace a chunk of the response's text by those of its fields. Anything else passes."""
        choice = next(iter(getattr(value, "choices", None) or ()), None)
        if choice is None or not (choice.delta.content or choice.finish_reason):
            await self._stream.send(value)
            return
        self._unsent += choice.delta.content or ""
        names = list(self._adapter.outputs)
        if len(names) == 1:
            self._field = names[0]
            names = []
        elif self._field is None:
            self._unsent = "\n" + self._unsent.lstrip()
        while names and (label := labels_of(names).search(self._unsent, 1)):
            await self._send_until(label.start(), is_last=True)
            self._field = label[1]
            self._has_text = False
            self._unsent = self._unsent.partition(":")[2]
        earlier, newline, last_line = self._unsent.rpartition("\n")
        may_become_label = newline and not choice.finish_reason and any(one.startswith(last_line) for one in names)
        await self._send_until(len(earlier if may_become_label else self._unsent), is_last=bool(choice.finish_reason))

    async def _send_until(self, end: int, *, is_last: bool) -> None:
        """Send the start of the unsent text. Trailing white space waits, because a field ends without it."""
        text = self._unsent[:end].rstrip()
        self._unsent = self._unsent[len(text) :]
        if self._field is None or not (text or is_last):
            return
        chunk = text if self._has_text else text.lstrip()
        self._has_text = True
        name = self._adapter.outputs[self._field].json_schema_extra.get(_ORIGINAL_NAME, self._field)
        for listener in [one for one in self._listeners if one.signature_field_name == name]:
            listener.stream_start = True
            listener.stream_end = is_last
            if is_last:
                self._listeners.remove(listener)
            await self._stream.send(dspy.streaming.StreamResponse(listener.predict_name, name, chunk, is_last))
