"""Circuit breaker: blocks requests to a repeatedly failing server, except for occasional probes.

Failures are connection errors, timeouts, broken responses and 5xx. A 4xx does not count, and `throttle` handles 429 and
503. A rejection includes the time of the next probe, so a caller with no other endpoint can wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from channels.rng import chance
from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError, Unreachable
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.upstream_errors import is_busy, is_fault

FAILURES = 5
PAUSE_S = 0.5
PAUSE_MAX_S = 10.0


class Breaker:
    """An endpoint's circuit breaker, which opens after `failures` consecutive failures.

    While open, it allows one probe per `pause_s`, doubling each time. opened: called when it opens. Routing then avoids
    the endpoint, so the owner must detect recovery and call `half_open`.
    """

    def __init__(
        self,
        *,
        failures: int = FAILURES,
        pause_s: float = PAUSE_S,
        pause_max_s: float = PAUSE_MAX_S,
        opened: Callable[[], None] | None = None,
    ) -> None:
        self._opened = opened
        self._threshold = failures
        self._pause_s = pause_s
        self._pause_max_s = pause_max_s
        self._pause_now_s = pause_s
        self._next_try = 0.0
        self.failures = 0  # consecutive
        self.reason = ""  # of the last failure

    @property
    def is_open(self) -> bool:
        """Whether the circuit is open."""
        return self.failures >= self._threshold

    def check(self) -> None:
        """Raise Unreachable if the request is blocked, with `retry_after_s` set to the next probe."""
        if not self.is_open:
            return
        now = asyncio.get_running_loop().time()
        if now < self._next_try:
            wait_s = self._next_try - now
            raise Unreachable(f"{self.reason} ({self.failures} times in a row)", retry_after_s=wait_s)
        self._next_try = now + self._pause_now_s * chance.uniform(0.8, 1.2)
        self._pause_now_s = backoff_delay(self._pause_now_s, self._pause_max_s)

    def record_failure(self, reason: str) -> None:
        """Record a failure."""
        self.failures += 1
        self.reason = reason
        if self.failures == self._threshold:
            self._next_try = asyncio.get_running_loop().time() + self._pause_s
            if self._opened is not None:
                self._opened()

    def half_open(self) -> None:
        """Allow requests again, but reopen on the next failure."""
        self.failures = min(self.failures, self._threshold - 1)

    def reset(self) -> bool:
        """Close the circuit, and return whether it was open."""
        was_open = self.is_open
        self.record_success()
        return was_open

    def record_success(self) -> None:
        """Record a success."""
        self.failures = 0
        self._pause_now_s = self._pause_s


def with_breaker(backend: Backend, breaker: Breaker | None = None) -> Backend:
    """Wrap a backend in a circuit breaker."""
    circuit = breaker or Breaker()

    def on_done(error: BaseException | None, _: Usage | None) -> None:
        if error is None:
            circuit.record_success()
        else:
            circuit.record_failure(str(error))

    async def request(call: Call) -> Answer:
        circuit.check()
        try:
            answer = await backend(call)
        except MeshError as error:
            if is_fault(call, error):
                circuit.record_failure(str(error))
            raise
        if answer.status >= 500 and not is_busy(answer.status):
            circuit.record_failure(f"the model server returned status {answer.status}")
            return answer
        if circuit.is_open:
            circuit.record_success()  # close on the first token, so that waiting callers can proceed
        answer.when_read(on_done)
        return answer

    return request
