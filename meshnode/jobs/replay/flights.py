"""A model request in flight. It is paid for, so it outlives its clients, unless a running command closes its stream."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from meshnode.errors import MeshError
from meshnode.models.middleware.stream_fanout import Broadcast
from meshnode.models.request_types import Answer
from meshnode.models.responses.held_streams import StreamEnd

#: A stream is aborted after this long without a client. Until then, its command may turn out to
#: have failed, its client may retry, or it may be complete and so be recorded.
UNREAD_S = 1.0


class Flight:
    """Passes one response to the clients that wait for it, holding back its end until it is recorded.

    clients: how many are connected. failure: the error that is being waited out. headers: the latest client's.
    on_unread: called once its stream has had no client for `UNREAD_S`.
    """

    def __init__(self, on_unread: Callable[[Flight], None] = lambda _: None) -> None:
        self.clients = 0
        self.headers: Mapping[bytes, bytes] = {}
        self.failure: MeshError | None = None
        self.activity = ""  # what it does about that failure, such as "waiting out an outage"
        self.was_read = False  # a client has begun to read its stream
        self.is_abandoned = False  # the user has interrupted the command meanwhile
        self.is_held = asyncio.Event()  # see `billable.is_held`
        self._outcome: Answer | MeshError | None = None
        self._stream: Broadcast | None = None
        self._held = b""
        self._is_broken = False
        self._on_unread = on_unread
        self._unread_timer: asyncio.TimerHandle | None = None
        self._is_streaming = False
        self._has_response = asyncio.Event()

    @property
    def has_begun(self) -> bool:
        """Whether clients may have received part of the response."""
        return self._stream is not None

    def count_clients(self, change: int) -> None:
        """Record that a client has connected (1) or disconnected (-1)."""
        self.clients += change
        self._restart_timer()

    async def receive(self, response: Answer) -> None:
        """Read a response into its `body`, relaying a stream as it arrives. Raises MeshError."""
        if response.body is not None:
            return
        stream = self._stream = Broadcast(response)
        self._has_response.set()
        end = StreamEnd(response)
        self._is_streaming = True
        self._restart_timer()
        try:
            async for chunk in response.chunks:
                passed = end.feed(chunk)
                if passed:
                    stream.publish(passed)
        except MeshError:
            self._held = end.take()  # the server's error event, if it has sent one
            self._is_broken = True
            raise
        finally:
            self._is_streaming = False
            self._restart_timer()
            await response.aclose()
        self._held = end.take()
        response.body = b"".join([*stream.chunks, self._held])

    def finish(self, outcome: Answer | MeshError) -> None:
        """Give the clients the rest of the response, or an error."""
        self._outcome = outcome
        self._has_response.set()
        if self._stream is not None:
            if self._held and (self._is_broken or isinstance(outcome, Answer)):
                self._stream.publish(self._held)
            self._stream.end(outcome if isinstance(outcome, MeshError) else None)

    async def response(self) -> Answer:
        """Wait for the start of the response, and return a copy for one client. Raises MeshError."""
        await self._has_response.wait()
        if self._stream is not None:
            self.was_read = True
            return self._stream.reader()
        if isinstance(outcome := self._outcome, MeshError):
            raise outcome
        assert outcome is not None
        return Answer(outcome.status, outcome.body, headers=outcome.headers, endpoint=outcome.endpoint)

    def _restart_timer(self) -> None:
        if self._unread_timer is not None:
            self._unread_timer.cancel()
        if self._is_streaming and not self.clients:
            self._unread_timer = asyncio.get_running_loop().call_later(UNREAD_S, self._on_unread, self)
