"""A model request in flight. It is paid for, so it runs to its end even if its clients disconnect."""

from __future__ import annotations

import asyncio

from meshnode.core.sse import SseParser
from meshnode.errors import MeshError
from meshnode.models.request_types import Answer
from meshnode.models.responses.status import StreamStatus


class Flight:
    """Passes one response to the clients that wait for it, holding back its end until it is recorded.

    clients: how many are connected. failure: the error that is being waited out.
    """

    def __init__(self) -> None:
        self.clients = 0
        self.failure: MeshError | None = None
        self._head: Answer | None = None
        self._error: MeshError | None = None
        self._events: list[bytes] = []
        self._released = 0  # the number of events that clients may have
        self._is_finished = False
        self._changed = asyncio.Event()

    @property
    def has_begun(self) -> bool:
        """Whether clients may have received part of the response."""
        return self._head is not None

    async def receive(self, response: Answer) -> None:
        """Read a response into its `body`, relaying a stream as it arrives. Raises MeshError."""
        if response.body is not None:
            return
        self._head, parser, status = response, SseParser(), StreamStatus()
        try:
            async for chunk in response.chunks:
                for event in parser.feed(chunk):
                    self._events.append(event)
                    status.update(event)
                    if not status.is_complete and status.error is None:
                        self._released = len(self._events)
                self._notify()
        finally:
            await response.aclose()
        self._events.append(parser.rest())
        response.body = b"".join(self._events)

    def finish(self, outcome: Answer | MeshError) -> None:
        """Give the clients the rest of the response, or an error."""
        if isinstance(outcome, MeshError):
            self._error = outcome
        else:
            self._head, self._released = outcome, len(self._events)
        self._is_finished = True
        self._notify()

    async def response(self) -> Answer:
        """Wait for the start of the response, and return a copy for one client. Raises MeshError."""
        while self._head is None:
            if self._error is not None:
                raise self._error
            await self._changed.wait()
        head = self._head
        if not self._events and self._is_finished and head.body is not None:
            return Answer(head.status, head.body, headers=head.headers, endpoint=head.endpoint)
        return Answer(head.status, chunks=_Reader(self), headers=head.headers, endpoint=head.endpoint)

    async def events_from(self, first: int) -> list[bytes]:
        """Wait for the events from number `first` on; none at the end. Raises MeshError."""
        while first >= self._released and not self._is_finished:
            await self._changed.wait()
        if first >= self._released and self._error is not None:
            raise self._error
        return self._events[first : self._released]

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


class _Reader:
    """One client's position in a stream."""

    def __init__(self, flight: Flight) -> None:
        self._flight = flight
        self._position = 0

    async def __anext__(self) -> bytes:
        if not (events := await self._flight.events_from(self._position)):
            raise StopAsyncIteration
        self._position += len(events)
        return b"".join(events)

    async def aclose(self) -> None:
        """Do nothing, since the flight continues."""
