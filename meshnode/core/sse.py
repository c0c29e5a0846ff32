"""An incremental parser for server-sent events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnode.errors import RemoteError

MAX_EVENT_BYTES = 16 * 1024 * 1024
DONE = b"[DONE]"  # the data of the last event of a chat
DONE_EVENT = b"data: [DONE]\n\n"
_CR = ord("\r")


def data_event(data: bytes) -> bytes:
    """Encode one line of data as an event."""
    return b"data: " + data + b"\n\n"


class SseParser:
    """Splits a byte stream into events, each including its terminating blank line."""

    __slots__ = ("_rest",)

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the events that this chunk completes. Raises RemoteError for an oversized event."""
        text = self._rest + chunk if self._rest else chunk
        if text.find(b"\n\n") + 2 == len(text) > 1 and _CR not in text:  # usually a chunk is one event
            self._rest = b""
            return [text]
        found = []
        begin = 0
        while (end := _end_of(text, begin)) > 0:
            found.append(text[begin:end])
            begin = end
        self._rest = text[begin:]
        if len(self._rest) > MAX_EVENT_BYTES:
            raise RemoteError("the model server sent an event that exceeds the size limit", code="bad_answer")
        return found

    def rest(self) -> bytes:
        """Return and clear the bytes after the last complete event."""
        rest, self._rest = self._rest, b""
        return rest


def read_data(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the data of each complete event in a blocking stream, skipping comments and pings."""
    events = SseParser()
    for chunk in chunks:
        yield from filter(None, map(data_of, events.feed(chunk)))


def data_of(event: bytes) -> bytes:
    """The data of one event; empty for a comment or a ping without any."""
    return b"\n".join(_data_lines(event))


def _data_lines(event: bytes) -> Iterator[bytes]:
    for line in event.splitlines():
        if line.startswith(b"data:"):
            yield line[5:].strip()


def _end_of(text: bytes, begin: int) -> int:
    """Return the offset after the next blank line, or 0 if there is none. Accepts LF and CRLF."""
    plain = text.find(b"\n\n", begin)
    other = text.find(b"\r\n\r\n", begin, plain if plain >= 0 else len(text))
    if other >= 0:
        return other + 4
    if plain >= 0:
        return plain + 2
    return 0
