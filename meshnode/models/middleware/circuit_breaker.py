"""A server that fails again and again is left alone for a while, but for a call now and then that finds out.

Only failures count: no connection, no answer in time, a broken one, 5xx. A call that the server finds wrong (4xx) is
none, and 429 and 503 mean busy, which `throttle` heeds. Who is refused hears when the next try is due, so a caller that
has no other endpoint waits for it: the last one is never shut out.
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
    """Of one endpoint. Open after `failures` in a row; then one call is let through each `pause_s`, which doubles.

    opened: called when it opens. Whoever has another endpoint sends no calls to this one then, so somebody must find
    out when it is well again, and say so by `seems_well`.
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
        self._most = failures
        self._pause_s = pause_s
        self._pause_max_s = pause_max_s
        self._pause_now_s = pause_s
        self._next_try = 0.0
        self.failures = 0  # in a row
        self.reason = ""  # of the last

    @property
    def is_open(self) -> bool:
        """Whether the server fails."""
        return self.failures >= self._most

    def check(self) -> None:
        """Raise Unreachable if this call is to be kept away; its `retry_after_s` leads to the next try."""
        if not self.is_open:
            return
        now = asyncio.get_running_loop().time()
        if now < self._next_try:
            wait_s = self._next_try - now
            raise Unreachable(f"{self.reason} ({self.failures} times in a row)", retry_after_s=wait_s)
        self._next_try = now + self._pause_now_s * chance.uniform(0.8, 1.2)
        self._pause_now_s = backoff_delay(self._pause_now_s, self._pause_max_s)

    def failed(self, reason: str) -> None:
        """It did not answer as it should."""
        self.failures += 1
        self.reason = reason
        if self.failures == self._most:
            self._next_try = asyncio.get_running_loop().time() + self._pause_s
            if self._opened is not None:
                self._opened()

    def seems_well(self) -> None:
        """The server is there again; if the next call fails all the same, this opens at once."""
        self.failures = min(self.failures, self._most - 1)

    def forget(self) -> bool:
        """Let the next call through at once, as if it had never failed; whether it was kept away."""
        was_open = self.is_open
        self.answered()
        return was_open

    def answered(self) -> None:
        """It works."""
        self.failures = 0
        self._pause_now_s = self._pause_s


def with_breaker(backend: Backend, breaker: Breaker | None = None) -> Backend:
    """Spare a server that fails, and those who would wait for it."""
    guard = breaker or Breaker()

    def over(error: BaseException | None, _: Usage | None) -> None:
        if error is None:
            guard.answered()
        else:
            guard.failed(str(error))

    async def answer_if_well(call: Call) -> Answer:
        guard.check()
        try:
            answer = await backend(call)
        except MeshError as error:
            if is_fault(call, error):
                guard.failed(str(error))
            raise
        if answer.status >= 500 and not is_busy(answer.status):
            guard.failed(f"the model server answers with status {answer.status}")
            return answer
        if guard.is_open:
            guard.answered()  # its first token is proof enough for those who wait
        answer.when_read(over)
        return answer

    return answer_if_well
