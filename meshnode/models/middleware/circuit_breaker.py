"""Circuit breaker: blocks requests to a repeatedly failing server, except for occasional probes.

It counts the failures that `verdicts` attributes to the endpoint; `throttle` handles overload. A server that responds
with errors may only be failing on certain requests, so it still gets each new request, and only retries are blocked.
A rejection includes the time of the next probe, so a caller with no other endpoint can wait for it.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable

from channels.rng import chance
from meshnode.core.backoff import backoff_delay
from meshnode.core.text.counts import counted
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.models.middleware.fair_queue import Flow, flow_of
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.responses.upstream_errors import summarize_error
from meshnode.models.responses.verdicts import VERDICT, Verdict, verdict_of

FAILURES = 5
PAUSE_S = 0.5
PAUSE_MAX_S = 10.0
HEALTHY_S = 10.0  # for this long after one caller's success, another's failures count once
MAX_FAILED_REQUESTS = 4096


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
        self.pause_max_s = pause_max_s
        self._pause_now_s = pause_s
        self._next_try = 0.0
        self._is_responding = False  # whether the last failure was an error from a running server
        self._failed_at: OrderedDict[int, float] = OrderedDict()  # by the hash of a request's body
        self._failed_flows: set[Flow] = set()  # since the last success
        self._served_flow: Flow | None = None  # of the last success
        self._served_at = self._served_began_at = -math.inf
        self.failures = 0  # consecutive
        self.reason = ""  # of the last failure

    @property
    def is_open(self) -> bool:
        """Whether the circuit is open."""
        return self.failures >= self._threshold

    def check(self, call: Call) -> None:
        """Raise Unreachable if the request is blocked, with `retry_after_s` set to the next probe."""
        if not self.is_open or (self._is_responding and hash(call.body) not in self._failed_at):
            return
        now = asyncio.get_running_loop().time()
        if now < self._next_try:
            wait_s = self._next_try - now
            raise Unreachable(f"{self.reason} ({counted(self.failures, 'time')} in a row)", retry_after_s=wait_s)
        self._next_try = now + self._pause_now_s * chance.uniform(0.8, 1.2)
        self._pause_now_s = backoff_delay(self._pause_now_s, self.pause_max_s)

    def record_failure(self, call: Call, reason: str, *, is_responding: bool = False) -> bool:
        """Record a failure. Return whether it follows the request: the server has served another since it last failed.

        is_responding: the server reported the error itself, rather than being unreachable or silent.
        """
        now, flow = asyncio.get_running_loop().time(), flow_of(call)
        if is_responding:
            before = self._failed_at.pop(hash(call.body), math.inf)
            self._failed_at[hash(call.body)] = now
            if len(self._failed_at) > MAX_FAILED_REQUESTS:
                self._failed_at.popitem(last=False)
            if before < self._served_began_at and now < self._served_at + HEALTHY_S:
                return True
            if flow != self._served_flow and now < self._served_at + HEALTHY_S:
                if flow in self._failed_flows:
                    return False
                self._failed_flows.add(flow)
        self.failures += 1
        self.reason, self._is_responding = reason, is_responding
        if self.failures == self._threshold:
            self._next_try = now + self._pause_s
            if self._opened is not None:
                self._opened()
        return False

    def half_open(self) -> None:
        """Allow requests again, but reopen on the next failure."""
        self.failures = min(self.failures, self._threshold - 1)

    def reset(self) -> bool:
        """Close the circuit, and return whether it was open."""
        was_open = self.is_open
        self.failures, self._pause_now_s = 0, self._pause_s
        return was_open

    def record_success(self, call: Call, began_at: float, now: float) -> None:
        """Record a success. Times are on the loop's clock."""
        self.failures, self._pause_now_s = 0, self._pause_s
        self._served_flow, self._served_at, self._served_began_at = flow_of(call), now, began_at
        if self._failed_at:
            self._failed_at.pop(hash(call.body), None)
            self._failed_flows.clear()


def with_breaker(backend: Backend, breaker: Breaker | None = None) -> Backend:
    """Wrap a backend in a circuit breaker."""
    circuit = breaker or Breaker()

    def on_error(call: Call, error: BaseException) -> None:
        verdict = verdict_of(error, call)
        if verdict in (Verdict.UNREACHED, Verdict.FAILED, Verdict.MISSING):
            is_responding = verdict is not Verdict.UNREACHED and not isinstance(error, MeshTimeout)
            circuit.record_failure(call, str(error), is_responding=is_responding)

    async def request(call: Call) -> Answer:
        circuit.check(call)
        clock = asyncio.get_running_loop().time
        began_at = clock()
        try:
            answer = await backend(call)
        except MeshError as error:
            on_error(call, error)
            raise
        if answer.status >= 400:
            if verdict_of(answer) is not Verdict.FAILED:
                circuit.reset()  # the server is running
                return answer
            reason = f"the model server returned status {summarize_error(answer.status, answer.body or b'')}"
            if circuit.record_failure(call, reason, is_responding=True):
                answer.headers = {**answer.headers, VERDICT: Verdict.BREAKS_SERVER.value}
            return answer
        if circuit.is_open:
            circuit.reset()  # close on the first token, so that waiting callers can proceed

        def on_done(error: BaseException | None, _: Usage | None) -> None:
            if error is None:
                circuit.record_success(call, began_at, clock())
            else:
                on_error(call, error)

        answer.when_read(on_done)
        return answer

    return request
