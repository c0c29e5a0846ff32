"""Learns how many requests a local server runs concurrently, so that the excess waits in the fair queue instead.

llama.cpp reports its slots. Ollama does not, and queues silently in order of arrival. It therefore gets somewhat more
requests than it was seen to run together, which reveals further slots and keeps it busy between two requests.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from dataclasses import dataclass

from meshnode.errors import RemoteError
from meshnode.models.middleware.throttle import Throttle
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.responses.stream_timer import StreamTimer, current_timer
from meshnode.models.responses.verdicts import Verdict, verdict_of

SAMPLES = 64  # the estimate is the highest concurrency among this many responses of a full server
LEAST_SERVICE = 0.4  # a request runs for at least this fraction of the time that the best speed so far predicts
OVERTAKE_S = 0.25  # requests that are sent closer together may arrive in either order
OVERFLOW_S = 60.0  # how long an overflow of the shared context lowers the concurrency


@dataclass(eq=False)
class _Request:
    """A request at the server. peers: the most that were there together with it, including itself."""

    timer: StreamTimer
    sent_at: float
    peers: int = 1
    is_streaming: bool = False


class ServerCapacity:
    """The slots of one server, which all its models share. A request waits for them as long as the queue advances."""

    def __init__(self) -> None:
        self.throttle = Throttle(2, is_patient=True)
        self._reported: int | None = None
        self._samples = deque([1], maxlen=SAMPLES)
        self._requests: list[_Request] = []  # oldest first
        self._ended_at: deque[float] = deque(maxlen=SAMPLES)
        self._best_token_s: dict[tuple[str, str], float] = {}  # by model and format
        self._ceiling, self._ceiling_until = 1, -math.inf

    def report(self, slots: int | None) -> None:
        """Accept the number of slots that the server states, or None if it states none."""
        self._reported = slots
        self._resize()

    def observe(self, backend: Backend) -> Backend:
        """Wrap a backend, inside its time limits. They do not run while a request may be queued behind another."""

        async def send(call: Call) -> Answer:
            timer = current_timer.get()
            assert timer is not None
            timer.set_queued(bool(self._requests))
            self._requests.append(request := _Request(timer, _now()))
            for one in self._requests:
                one.peers = max(one.peers, len(self._requests))
            try:
                response = await backend(call)
            except BaseException as error:
                self._end(request, error)
                raise
            timer.set_queued(False)
            if response.status == 500 and verdict_of(response) is Verdict.BUSY:
                self._overflowed(request)
            if response.body is None:
                request.is_streaming = True
                self._add_sample(sum(one.is_streaming for one in self._requests))
            elif response.status < 400 and response.usage is not None:
                self._add_sample(self._concurrency(request, call, response.usage))
            response.when_read(lambda error, _: self._end(request, error))
            return response

        return send

    def _concurrency(self, request: _Request, call: Call, usage: Usage) -> int:
        """Count the requests that ran with a buffered one: those that it overtook, or that ended just before it."""
        key, now, tokens = (call.model, call.form), _now(), usage.completion or usage.prompt or 1
        best_s = self._best_token_s[key] = min(self._best_token_s.get(key, math.inf), (now - request.sent_at) / tokens)
        running_since = now - LEAST_SERVICE * best_s * tokens
        overtaken = sum(one.sent_at < request.sent_at - OVERTAKE_S for one in self._requests)
        return min(request.peers, 1 + overtaken + sum(at > running_since for at in self._ended_at))

    def _add_sample(self, concurrency: int) -> None:
        if self.throttle.waiting or concurrency > max(self._samples):
            self._samples.append(concurrency)
        self._resize()

    def _overflowed(self, request: _Request) -> None:
        self._ceiling, self._ceiling_until = max(1, request.peers - 1), _now() + OVERFLOW_S
        self._resize()

    def _end(self, request: _Request, error: BaseException | None) -> None:
        self._requests.remove(request)
        self._ended_at.append(_now())
        if request.is_streaming and self._reported and isinstance(error, RemoteError):
            self._overflowed(request)  # llama.cpp breaks off all streams when their context is full
        if self._requests:
            self._requests[0].timer.set_queued(False)

    def _resize(self) -> None:
        seen = max(self._samples)
        places = self._reported or seen + max(1, seen // 2)
        places = min(places, self._ceiling) if _now() < self._ceiling_until else places
        if places != self.throttle.places:
            self.throttle.resize(places)


def _now() -> float:
    return asyncio.get_running_loop().time()
