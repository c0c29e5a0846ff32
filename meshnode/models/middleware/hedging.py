"""Hedged requests: if a request is unusually slow, send another and use the faster (Dean and Barroso 2013).

Both may be billed, so hedging is opt-in, capped at 5% of requests, and starts only with enough latency samples.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from meshnode.models.request_types import Answer

SHARE = 0.05
QUANTILE = 0.95  # hedge after this latency quantile
MARGIN = 1.1  # avoids hedging when latency is uniform
MIN_SAMPLES = 20
MAX_SAMPLES = 200


class Hedges:
    """Latency history and remaining hedge budget of one model."""

    def __init__(self, *, share: float = SHARE) -> None:
        self._share = share
        self._took_s: deque[float] = deque(maxlen=MAX_SAMPLES)
        self._left = 0.0
        self._delay_s: float | None = None
        self.made = 0

    @property
    def after_s(self) -> float | None:
        """Delay before hedging, or None if hedging is not currently allowed."""
        return self._delay_s if self._left >= 1 else None

    def answered(self, took_s: float) -> None:
        """Record a response latency."""
        self._left = min(10.0, self._left + self._share)
        self._took_s.append(took_s)
        if len(self._took_s) >= MIN_SAMPLES:
            self._delay_s = sorted(self._took_s)[int(len(self._took_s) * QUANTILE)] * MARGIN

    def record_hedge(self) -> None:
        """Record a hedged request."""
        self._left -= 1
        self.made += 1


async def hedged(
    first: Callable[[], Awaitable[Answer]], second: Callable[[], Awaitable[Answer] | None], hedges: Hedges
) -> Answer:
    """Return the earliest successful response. `second` returns None if no other endpoint is available."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    calls = [asyncio.ensure_future(first())]
    answer = None
    try:
        await asyncio.wait(calls, timeout=hedges.after_s)
        if not calls[0].done() and hedges.after_s is not None and (again := second()) is not None:
            hedges.record_hedge()
            calls.append(asyncio.ensure_future(again))
        pending = set(calls)
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            succeeded = next((one for one in done if one.exception() is None and one.result().status < 400), None)
            if succeeded is not None or not pending:
                answer = await (succeeded or calls[0])
                hedges.answered(loop.time() - began)
                return answer
        raise AssertionError("the loop must return when the last request completes")
    finally:
        for one in calls:
            one.cancel()
        for late in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(late, Answer) and late is not answer:
                await late.aclose()
