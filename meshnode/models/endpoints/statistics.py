"""Per-endpoint statistics: in-flight requests, latency, throughput and failures."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from time import monotonic

from meshnode.models.request_types import NATIVE_ONLY, Answer, Backend, Call, Usage
from meshnode.models.responses.upstream_errors import error_of
from meshnode.models.responses.verdicts import UNLISTED_MODEL, Verdict, verdict_of

_DECAY_S = 30.0
_OPTIONAL_FORMS = NATIVE_ONLY | {"embeddings"}  # a working server may lack these routes
_STALE_S = 10.0  # an older output rate is replaced, so that one response shows that a server has recovered
_WEIGHT = 0.2  # weight of the newest sample in a moving average


class EndpointStatistics:
    """Statistics of one endpoint since it opened. Timings are moving averages, 0 if unknown."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.changed = changed
        self._idle: asyncio.Future[None] | None = None
        self.in_flight = self.answered = self.failed = 0
        self.tokens_s = 0.0
        self._tokens_at = -math.inf
        self._first_token_s = 0.0
        self._first_token_at = 0.0
        self._unusable_at = -math.inf

    @property
    def is_unusable(self) -> bool:
        """Whether the server recently lacked the model, or rejected the account. Expires, so that it is tried again."""
        return monotonic() - self._unusable_at < _DECAY_S

    def clear_unusable(self) -> bool:
        """Consider the endpoint usable again, and return whether it was not."""
        was_unusable, self._unusable_at = self.is_unusable, -math.inf
        return was_unusable

    def record_response(self, call: Call, answer: Answer) -> bool | None:
        """Record a response, and return whether the endpoint did its part; None if a budget kept it from trying."""
        if answer.status < 400:
            self._unusable_at = -math.inf
            return True
        verdict = verdict_of(answer)
        if verdict is Verdict.BUDGET:
            if not self.answered and error_of(answer.body or b"").get("reason") == UNLISTED_MODEL:
                self._unusable_at = monotonic()
            return None
        if verdict.is_unusable and not (verdict is Verdict.MISSING and call.form in _OPTIONAL_FORMS and self.answered):
            self._unusable_at = monotonic()
        return answer.status < 500 and not verdict.is_outage

    @property
    def first_token_s(self) -> float:
        """Time to first token. Halves every 30 s without a sample, so that a once-slow endpoint is retried."""
        return self._first_token_s * float(0.5 ** ((monotonic() - self._first_token_at) / _DECAY_S))

    def first_token(self, took_s: float) -> None:
        """Record a stream's time to first token."""
        self._first_token_s = smoothed(self.first_token_s, took_s)
        self._first_token_at = monotonic()

    async def idle(self) -> None:
        """Wait until no request is running or queued."""
        while self.in_flight:
            if self._idle is None or self._idle.done():
                self._idle = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._idle)  # the future is shared between waiters

    def began(self) -> None:
        """Record the start of a request."""
        self.in_flight += 1
        self.changed()

    def ended(self, started_at: float, *, succeeded: bool | None, usage: Usage | None = None) -> None:
        """Record the end of a request. `succeeded` is None if it ended without a response or a server fault."""
        self.in_flight -= 1
        if not self.in_flight and self._idle is not None and not self._idle.done():
            self._idle.set_result(None)
        if succeeded:
            self.answered += 1
        elif succeeded is not None:
            self.failed += 1
        if usage is not None and usage.completion > 1 and (took_s := monotonic() - started_at) > 0:
            before = self.tokens_s if started_at < self._tokens_at + _STALE_S else 0.0
            self.tokens_s, self._tokens_at = smoothed(before, usage.completion / took_s), started_at + took_s
        self.changed()


def with_statistics(backend: Backend, statistics: EndpointStatistics) -> Backend:
    """Wrap a backend to record statistics for each request."""

    async def answer_measured(call: Call) -> Answer:
        statistics.began()
        started_at = monotonic()
        try:
            answer = await backend(call)
        except BaseException as error:
            verdict = verdict_of(error, call)
            statistics.ended(started_at, succeeded=False if verdict.is_outage and verdict is not Verdict.BUSY else None)
            raise
        if answer.body is None:
            statistics.first_token(monotonic() - started_at)
        succeeded = statistics.record_response(call, answer)
        answer.when_read(
            lambda error, usage: statistics.ended(started_at, succeeded=succeeded and error is None, usage=usage)
        )
        return answer

    return answer_measured


def smoothed(before: float, now: float) -> float:
    """Update an exponentially weighted moving average. The first sample initializes it."""
    return before + _WEIGHT * (now - before) if before else now
