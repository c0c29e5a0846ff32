"""Translates a server-sent event stream between API formats."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.sse import DONE, data_event, data_of
from meshnode.models.json_bodies import encode
from meshnode.models.responses.stream import EventFilter
from meshnode.models.translation.failures import generation_failed, raise_if_error, reading_response

#: Sent for input without a translation, such as a ping, so that idle timeouts downstream see the activity.
KEEP_ALIVE = b": keep-alive\n\n"


class Translator(ABC):
    """Converts stream events from one API format to another."""

    is_complete = False  # whether the source has reported the end of the response

    @abstractmethod
    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the translation of one event, which may be empty."""

    @abstractmethod
    def end(self) -> list[dict[str, Any]]:
        """Return the events to emit after a complete source ends."""


class TranslationFilter(EventFilter):
    """Passes a stream's events through a translator. last: an optional terminator to append.

    If the source reports an error or ends early, the stream fails with RemoteError instead of closing normally.
    """

    def __init__(self, translator: Translator, *, last: bytes = b"") -> None:
        self._translator = translator
        self._last = last
        self._saw_event = self._saw_done = False

    def feed(self, event: bytes, output: list[bytes]) -> None:
        """Translate an event."""
        translated = []
        if (data := data_of(event)) == DONE:
            self._saw_done = self._saw_event  # some servers never send a finish reason
        elif data:
            self._saw_event = True
            with reading_response():
                raise_if_error(payload := msgspec.json.decode(data))
                translated = [event_of(one) for one in self._translator.take(payload)]
        if translated or not output:
            output += translated or [KEEP_ALIVE]

    def end(self, rest: bytes, output: list[bytes]) -> None:
        """Append the closing events."""
        super().end(rest, output)
        if not (self._translator.is_complete or self._saw_done):
            raise generation_failed("the stream ended early")
        with reading_response():
            output += map(event_of, self._translator.end())
        if self._last:
            output.append(self._last)


def event_of(payload: Mapping[str, Any]) -> bytes:
    """Encode a server-sent event, named after its `type` field if it has one."""
    name = payload.get("type")
    head = f"event: {name}\n".encode() if name is not None else b""
    return head + data_event(encode(payload))
