"""A model request in flight. It is paid for, so it runs to its end even if its clients disconnect."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping

from meshnode.core.sse import SseParser
from meshnode.errors import MeshError
from meshnode.models.http_client.responses import EVENTS
from meshnode.models.middleware.stream_fanout import Broadcast
from meshnode.models.request_types import Answer
from meshnode.models.responses.status import StreamStatus

#: Marks the end or an error in the formats that `StreamStatus` does not know: Ollama's, Bedrock's, Cohere's, Hugging
#: Face's and llama.cpp's.
_LAST = re.compile(
    rb'"(?:done|stop)": ?true|messageStop|:exception-type|"(?:message|stream)-end"|"(?:generated_text|error)": ?"'
)


class Flight:
    """Passes one response to the clients that wait for it, holding back its end until it is recorded.

    clients: how many are connected. failure: the error that is being waited out. headers: the latest client's.
    """

    def __init__(self) -> None:
        self.clients = 0
        self.headers: Mapping[bytes, bytes] = {}
        self.failure: MeshError | None = None
        self.is_key_rejected = False  # that failure lasts until the mesh gets another key
        self.is_abandoned = False  # the user has interrupted the command meanwhile
        self.is_held = asyncio.Event()  # see `billable.is_held`
        self._outcome: Answer | MeshError | None = None
        self._stream: Broadcast | None = None
        self._held: list[bytes] = []
        self._has_response = asyncio.Event()

    @property
    def has_begun(self) -> bool:
        """Whether clients may have received part of the response."""
        return self._stream is not None

    async def receive(self, response: Answer) -> None:
        """Read a response into its `body`, relaying a stream as it arrives. Raises MeshError."""
        if response.body is not None:
            return
        stream = self._stream = Broadcast(response)
        self._has_response.set()
        parser, status = SseParser(), StreamStatus()
        has_events = response.headers.get("content-type", EVENTS).startswith(EVENTS)
        try:
            async for chunk in response.chunks:
                for piece in parser.feed(chunk) if has_events else [chunk]:
                    if has_events:
                        status.update(piece)
                    self._held.append(piece)
                    if not (status.is_complete or status.error is not None or _LAST.search(self._held[0])):
                        stream.publish(b"".join(self._held))
                        self._held.clear()
        finally:
            await response.aclose()
        self._held.append(parser.rest())
        response.body = b"".join([*stream.chunks, *self._held])

    def finish(self, outcome: Answer | MeshError) -> None:
        """Give the clients the rest of the response, or an error."""
        self._outcome = outcome
        self._has_response.set()
        if self._stream is not None:
            if isinstance(outcome, Answer) and (rest := b"".join(self._held)):
                self._stream.publish(rest)
            self._stream.end(outcome if isinstance(outcome, MeshError) else None)

    async def response(self) -> Answer:
        """Wait for the start of the response, and return a copy for one client. Raises MeshError."""
        await self._has_response.wait()
        if self._stream is not None:
            return self._stream.reader()
        if isinstance(outcome := self._outcome, MeshError):
            raise outcome
        assert outcome is not None
        return Answer(outcome.status, outcome.body, headers=outcome.headers, endpoint=outcome.endpoint)
