"""So many calls at once, the others in turn; and fewer, or none for a while, when the server says it is too much."""

from __future__ import annotations

import asyncio
from collections import deque

from meshnode.core.backoff import backoff_delay
from meshnode.errors import Overloaded
from meshnode.models.error_messages import again, rest
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.upstream_errors import RETRY_AFTER_MS, SHOULD_RETRY, is_busy, said_in

WAITING = 4096  # calls that may wait for a place; what comes beyond is refused at once
WAIT_S = 600.0  # and no longer than this
KEPT = 0.7  # of the places that are used when a server refuses
KNOWN = 0.8  # of those that were too much the last time: up to there they come back fast
FIRST_REST_S, LONGEST_REST_S = 0.05, 8.0  # after a refusal, if it does not say longer
RECOVERS = 0.8  # what an answer leaves of that time


class Throttle:
    """The places of one endpoint.

    A refusal lowers how many are used, once for all that were under way together; answers give them back, fast up to
    near where it was too much the last time, and slowly beyond (as TCP does: RFC 9438, sections 4.4 to 4.6). Where the
    server says how long to wait, nobody is let through before. Where it does not, or says too little, it is left alone
    for a moment that doubles with each refusal in a row. So nodes find their parts of a limit that none of them knows.
    """

    def __init__(self, places: int, *, waiting: int = WAITING) -> None:
        self.places = places
        self.running = 0
        self.allowed = float(places)
        self.paused_until = 0.0  # on the loop's clock
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._waiting_max = waiting
        self._round = 0
        self._too_much = float(places)  # were used when the server refused after an answer
        self._has_answered = True  # since it refused
        self._rest_s = 0.0
        self._reason = ""  # the server's own, of its last refusal

    @property
    def round(self) -> int:
        """Grows with each refusal that was heeded; to be handed to `refused`."""
        return self._round

    @property
    def is_paused(self) -> bool:
        """Whether the server wants no calls now."""
        return self._paused_s() > 0

    @property
    def waiting(self) -> int:
        """Calls that wait for a place."""
        return len(self._waiting)

    def resize(self, places: int) -> None:
        """Have so many places from now on; what runs goes on. Fewer are used still where the server refused more."""
        self.allowed = float(places) if self.allowed >= self.places else min(self.allowed, places)
        self.places = places
        self._admit()

    async def enter(self) -> None:
        """Wait for a place. Raises Overloaded while the server wants none, or if too many wait."""
        self._check_pause()
        if self.running < int(self.allowed) and not self._waiting:
            self.running += 1
            return
        if len(self._waiting) >= self._waiting_max:
            raise Overloaded(f"{len(self._waiting)} calls wait for this model already", retry_after_s=1.0)
        place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(place)
        try:
            async with asyncio.timeout(WAIT_S):
                await place
        except BaseException as error:
            if place.done() and not place.cancelled() and place.exception() is None:
                self.leave()  # it had been given the place already
            if isinstance(error, TimeoutError):
                raise Overloaded(f"this model had no free place for {WAIT_S:g} s", retry_after_s=10.0) from None
            raise

    def leave(self) -> None:
        """Give a place back."""
        self.running -= 1
        self._admit()

    def answered(self) -> None:
        """The server keeps up."""
        self._has_answered = True
        self._rest_s *= RECOVERS
        if self.allowed < self.places:
            is_known = self.allowed < KNOWN * self._too_much
            self.allowed = min(self.places, self.allowed + (1.0 if is_known else 1 / self.allowed))
            self._admit()

    def forget_rest(self) -> bool:
        """Let calls through at once, whatever the server said; whether it rested."""
        was_paused = self.is_paused
        self.paused_until = self._rest_s = 0.0
        return was_paused

    def refused(self, began: int, wait_s: float, reason: str = "") -> None:
        """The server says it is too much, to a call that entered in round `began`. wait_s: until when; 0: not said."""
        self._reason = reason or self._reason
        if began == self._round:
            self._round += 1
            used = min(self.allowed, self.running)
            if self._has_answered:
                self._too_much, self._has_answered = used, False
            self.allowed = max(1.0, KEPT * used)
            self._rest_s = backoff_delay(self._rest_s, LONGEST_REST_S, minimum=FIRST_REST_S)
            wait_s = max(wait_s, self._rest_s)
        if wait_s > 0:
            self.paused_until = max(self.paused_until, asyncio.get_running_loop().time() + wait_s)
            # They may find a place elsewhere meanwhile.
            waiting, self._waiting = self._waiting, deque()
            for place in waiting:
                if not place.done():
                    place.set_exception(self._pause())

    def _admit(self) -> None:
        while self._waiting and self.running < int(self.allowed):
            place = self._waiting.popleft()
            if not place.done():
                self.running += 1
                place.set_result(None)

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
        told = rest(wait_s) or again(wait_s)
        return Overloaded(f"the model server refuses calls{why}{told}", retry_after_s=wait_s)


def with_throttle(backend: Backend, places: int | Throttle) -> Backend:
    """Let at most so many calls through at once."""
    throttle = places if isinstance(places, Throttle) else Throttle(places)

    async def answer_in_turn(call: Call) -> Answer:
        await throttle.enter()
        began = throttle.round
        try:
            answer = await backend(call)
        except BaseException:
            throttle.leave()
            raise
        if is_busy(answer.status):
            if answer.headers.get(SHOULD_RETRY) != "false":
                wait_s = float(answer.headers.get(RETRY_AFTER_MS, 0)) / 1000
                throttle.refused(began, wait_s, said_in(answer.status, answer.body or b""))
        elif answer.status < 400:
            throttle.answered()
        answer.when_read(lambda _, __: throttle.leave())
        return answer

    return answer_in_turn
