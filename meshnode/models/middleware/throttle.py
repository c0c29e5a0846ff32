"""Adaptive concurrency limit with a fair queue. Backs off when the server reports overload."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from meshnode.core.backoff import backoff_delay
from meshnode.errors import InvalidInput, MeshTimeout, Overloaded
from meshnode.models.middleware.fair_queue import FairQueue, Flow, flow_of
from meshnode.models.middleware.oversized import OversizedRequests
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.error_messages import format_cooldown, format_retry_delay
from meshnode.models.responses.upstream_errors import RETRY_AFTER_MS, summarize_error
from meshnode.models.responses.verdicts import Verdict, may_retry_here, verdict_of
from meshnode.programs.tasks.model_requests import clock_stopped

MAX_QUEUED = 16_384  # queue capacity; beyond it, the longest flow's newest request is rejected
WAIT_S = 600.0  # longest time in the queue
DECREASE_FACTOR = 0.7  # fraction of the concurrency that remains after an overload
FAST_RECOVERY_FRACTION = 0.8  # recover quickly up to this fraction of the last overload level
MIN_COOLDOWN_S, MAX_COOLDOWN_S = 0.05, 8.0  # cooldown bounds, unless the server requests longer
COOLDOWN_DECAY = 0.8  # each success multiplies the cooldown by this
OVERLOAD_MEMORY_S = 20.0  # an idle endpoint advertises a lowered limit for this long after an overload


class Throttle:
    """An endpoint's concurrency slots.

    An overload response lowers the limit, once per round of concurrent requests. Successes raise it quickly to near the
    last overload level and slowly beyond (like TCP: RFC 9438, sections 4.4 to 4.6). Requests pause for the server's
    retry delay, or at least for a cooldown that doubles with each consecutive overload. Nodes thus converge on their
    shares of an unknown limit. is_patient: requests may queue for longer than `WAIT_S`.
    """

    def __init__(self, places: int, *, waiting: int = MAX_QUEUED, is_patient: bool = False) -> None:
        self.places = places
        self.running = 0
        self.successes = 0
        self.allowed = float(places)
        self.paused_until = 0.0  # on the loop's clock
        self._queue: FairQueue[asyncio.Future[None]] = FairQueue()
        self._waiting_max = waiting
        self._is_patient = is_patient
        self._round = 0
        self._overload_level = float(places)  # concurrency when the last overload began
        self._overloaded_at = -math.inf
        self._has_answered = True  # since the last overload
        self._cooldown_s = 0.0
        self._reason = ""  # the server's last overload message

    @property
    def round(self) -> int:
        """Number of limit reductions so far; pass it to `record_overload`."""
        return self._round

    @property
    def is_paused(self) -> bool:
        """Whether a cooldown is active."""
        return self._paused_s() > 0

    @property
    def waiting(self) -> int:
        """Number of requests waiting for a slot."""
        return self._queue.size

    @property
    def advertised_places(self) -> int:
        """The number of slots that routing should assume.

        Only successes raise a lowered limit, and routing avoids an endpoint with few slots. An idle endpoint therefore
        advertises all its slots again after a while, to attract the requests that raise the limit.
        """
        is_lowered_and_idle = self.allowed < self.places and not self.running
        if is_lowered_and_idle and asyncio.get_running_loop().time() - self._overloaded_at > OVERLOAD_MEMORY_S:
            return self.places
        return int(self.allowed)

    def resize(self, places: int) -> None:
        """Set the maximum concurrency. Running requests and a lower adaptive limit are unaffected."""
        self.allowed = float(places) if self.allowed >= self.places else min(self.allowed, places)
        self.places = places
        self._admit()

    def try_enter(self, flow: Flow) -> bool:
        """Take a slot if one is free. Raises Overloaded during a cooldown."""
        self._check_pause()
        if self.running >= int(self.allowed) or self._queue.size:
            return False
        self._start(flow)
        return True

    async def wait(self, flow: Flow, *, first: bool = False) -> None:
        """Queue for a slot after `try_enter` has failed. first: go ahead of the flow's other requests.

        Raises Overloaded if a cooldown begins, if the server hangs, if the queue is full, or on timeout.
        """
        if self._queue.size >= self._waiting_max:
            queued = "1 call is" if self._queue.size == 1 else f"{self._queue.size} calls are"
            full = Overloaded(f"{queued} already queued for this model", retry_after_s=1.0)
            if (evicted := self._queue.evict_for(flow)) is None:
                raise full
            if not evicted.done():
                evicted.set_exception(full)
        slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.push(flow, slot, first=first)
        try:
            async with asyncio.timeout(None if self._is_patient else WAIT_S):
                await slot
        except BaseException as error:
            self._queue.remove(flow, slot)
            if slot.done() and not slot.cancelled() and slot.exception() is None:
                self.leave(flow)  # the slot was already granted
            if isinstance(error, TimeoutError):
                raise Overloaded(f"this model had no free slot for {WAIT_S:g} s", retry_after_s=10.0) from None
            raise

    def leave(self, flow: Flow) -> None:
        """Release a slot."""
        self.running -= 1
        self._queue.finish(flow)
        self._admit()

    @asynccontextmanager
    async def released(self, flow: Flow) -> AsyncIterator[None]:
        """Give up a slot while waiting for something else, then queue for another ahead of the flow's later requests.

        The caller must `leave` as usual, even if this raises.
        """
        self.leave(flow)
        try:
            yield
            if not self.try_enter(flow):
                await self.wait(flow, first=True)
        except BaseException:
            self._start(flow)
            raise

    def record_success(self) -> None:
        """Record a success and raise the limit."""
        self.successes += 1
        self._has_answered = True
        self._cooldown_s *= COOLDOWN_DECAY
        if self.allowed < self.places:
            is_known = self.allowed < FAST_RECOVERY_FRACTION * self._overload_level
            self.allowed = min(self.places, self.allowed + (1.0 if is_known else 1 / self.allowed))
            self._admit()

    def clear_cooldown(self) -> bool:
        """Clear the cooldown, and return whether one was active."""
        was_paused = self.is_paused
        self.paused_until = self._cooldown_s = 0.0
        return was_paused

    def record_overload(self, began: int, wait_s: float, reason: str = "") -> None:
        """Back off after an overload response to a request from round `began`. wait_s: its retry delay, or 0."""
        self._reason = reason or self._reason
        self._overloaded_at = asyncio.get_running_loop().time()
        if began == self._round:
            self._round += 1
            used = min(self.allowed, self.running)
            if self._has_answered:
                self._overload_level, self._has_answered = used, False
            self.allowed = max(1.0, DECREASE_FACTOR * used)
            self._cooldown_s = backoff_delay(self._cooldown_s, MAX_COOLDOWN_S, minimum=MIN_COOLDOWN_S)
            wait_s = max(wait_s, self._cooldown_s)
        if wait_s > 0:
            self.paused_until = max(self.paused_until, asyncio.get_running_loop().time() + wait_s)
            self.reject_queued(self._pause)

    def reject_queued(self, error: Callable[[], Overloaded]) -> None:
        """Reject the queued requests, so that they can fail over."""
        for slot in self._queue.clear():
            if not slot.done():
                slot.set_exception(error())

    def _start(self, flow: Flow) -> None:
        self.running += 1
        self._queue.start(flow)

    def _admit(self) -> None:
        while self._queue.size and self.running < int(self.allowed):
            flow, slot = self._queue.pop()
            if not slot.done():
                self._start(flow)
                slot.set_result(None)

    def _paused_s(self) -> float:
        return self.paused_until - asyncio.get_running_loop().time() if self.paused_until else 0.0

    def _check_pause(self) -> None:
        if self.paused_until:
            if self._paused_s() > 0:
                raise self._pause()
            self.paused_until = 0.0

    def _pause(self) -> Overloaded:
        wait_s = self._paused_s()
        why = f" ({self._reason})" if self._reason else ""
        hint = format_cooldown(wait_s) or format_retry_delay(wait_s)
        return Overloaded(f"the model server refuses calls{why}{hint}", retry_after_s=wait_s)


def with_throttle(backend: Backend, places: int | Throttle) -> Backend:
    """Wrap a backend in a concurrency limit."""
    throttle = places if isinstance(places, Throttle) else Throttle(places)
    oversized = OversizedRequests()

    async def request(call: Call) -> Answer:
        flow = flow_of(call)
        if not throttle.try_enter(flow):
            if not call.may_wait:  # a group queues where the delay is shortest
                queued = (throttle.waiting + 1) / throttle.allowed
                raise Overloaded("this model has no free slot", retry_after_s=min(queued, MAX_COOLDOWN_S))
            with clock_stopped(call.origin.mark):
                await throttle.wait(flow)
        began, successes = throttle.round, throttle.successes
        try:
            answer = await backend(call)
        except BaseException as error:
            is_timeout = isinstance(error, MeshTimeout) and verdict_of(error, call) is Verdict.FAILED
            if is_timeout and throttle.successes == successes:  # the queue would advance by one timeout at a time
                throttle.reject_queued(lambda: Overloaded("the model server has stopped responding to earlier calls"))
            throttle.leave(flow)
            raise
        if answer.status < 400:
            throttle.record_success()
            oversized.record_success(call)
        elif verdict_of(answer) is Verdict.BUSY and may_retry_here(answer, Verdict.BUSY) and not call.has_fallback:
            wait_s = float(answer.headers.get(RETRY_AFTER_MS, 0)) / 1000
            try:
                if answer.status != 429 or call.tier == "flex" or not oversized.is_suspect(call, answer):
                    throttle.record_overload(began, wait_s, summarize_error(answer.status, answer.body or b""))
            except InvalidInput:
                throttle.leave(flow)
                raise
        answer.when_read(lambda _, __: throttle.leave(flow))
        return answer

    return request
