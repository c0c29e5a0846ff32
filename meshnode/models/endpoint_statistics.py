"""How an endpoint does: what runs, how fast it answers, what it was asked and failed. One small record for each."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from time import monotonic

from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.upstream_errors import is_busy, is_fault, is_locked

_FORGOTTEN_S = 30.0
_UNSERVED = frozenset({401, 403, 404})  # the key or the model's name is wrong: nobody gets an answer here
_WEIGHT = 0.2  # of the newest measurement in a smoothed one


class Figures:
    """Of one endpoint, since it was opened. Times are smoothed; 0: not known yet."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.changed = changed
        self._idle: asyncio.Future[None] | None = None
        self.in_flight = self.answered = self.failed = 0
        self.tokens_s = 0.0
        self._first_token_s = 0.0
        self._first_token_at = 0.0
        self._locked_at = -math.inf

    @property
    def is_locked(self) -> bool:
        """Whether the server has refused this node's key of late: others may do better, and it is tried again later."""
        return monotonic() - self._locked_at < _FORGOTTEN_S

    def forget_refusal(self) -> bool:
        """Whether the server had refused this node's key; from now on nobody knows."""
        was_locked, self._locked_at = self.is_locked, -math.inf
        return was_locked

    def answered_with(self, status: int) -> None:
        """An answer has begun."""
        if is_locked(status):
            self._locked_at = monotonic()
        elif status < 400:
            self._locked_at = -math.inf

    @property
    def first_token_s(self) -> float:
        """The time to the first token; halved for each half minute without one, for nobody asks who was slow once."""
        return self._first_token_s * float(0.5 ** ((monotonic() - self._first_token_at) / _FORGOTTEN_S))

    def first_token(self, took_s: float) -> None:
        """A streamed answer has begun."""
        self._first_token_s = smoothed(self.first_token_s, took_s)
        self._first_token_at = monotonic()

    async def idle(self) -> None:
        """Wait until no call runs or waits."""
        while self.in_flight:
            if self._idle is None or self._idle.done():
                self._idle = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._idle)  # others may wait for it as well

    def began(self) -> None:
        """A call came."""
        self.in_flight += 1
        self.changed()

    def ended(self, asked_at: float, *, well: bool | None, usage: Usage | None = None) -> None:
        """It is over. well: None for what was no fault of the server, and no answer either."""
        self.in_flight -= 1
        if not self.in_flight and self._idle is not None and not self._idle.done():
            self._idle.set_result(None)
        if well is not None:
            self.answered += well
            self.failed += not well
        if usage is not None and usage.completion > 1 and (took_s := monotonic() - asked_at) > 0:
            self.tokens_s = smoothed(self.tokens_s, usage.completion / took_s)
        self.changed()


def with_figures(backend: Backend, figures: Figures) -> Backend:
    """Measure what passes."""

    async def answer_measured(call: Call) -> Answer:
        figures.began()
        asked_at = monotonic()
        try:
            answer = await backend(call)
        except BaseException as error:
            figures.ended(asked_at, well=False if is_fault(call, error) else None)
            raise
        if answer.body is None:
            figures.first_token(monotonic() - asked_at)
        figures.answered_with(answer.status)
        well = answer.status < 500 and answer.status not in _UNSERVED and not is_busy(answer.status)
        answer.when_read(lambda error, usage: figures.ended(asked_at, well=well and error is None, usage=usage))
        return answer

    return answer_measured


def smoothed(before: float, now: float) -> float:
    """An exponentially weighted mean that begins at its first value."""
    return before + _WEIGHT * (now - before) if before else now
