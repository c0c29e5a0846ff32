"""Asks a second time when the first takes unusually long, and takes whichever answers first (Dean and Barroso 2013).

Both may be paid for, so this is done only where it was asked for, for at most a twentieth of all calls, and not before
enough answers have shown what is usual.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from meshnode.models.request_types import Answer

SHARE = 0.05
USUAL = 0.95  # the part of all answers that the first is given as much time as
MARGIN = 1.1  # where all take the same, none is slow
MIN_KNOWN = 20
KEPT = 200


class Hedges:
    """What is usual, and how many second calls may still be made."""

    def __init__(self, *, share: float = SHARE) -> None:
        self._share = share
        self._took_s: deque[float] = deque(maxlen=KEPT)
        self._left = 0.0
        self._usual_s: float | None = None
        self.made = 0

    @property
    def after_s(self) -> float | None:
        """When to ask again; None: not at all."""
        return self._usual_s if self._left >= 1 else None

    def answered(self, took_s: float) -> None:
        """An answer began after so long."""
        self._left = min(10.0, self._left + self._share)
        self._took_s.append(took_s)
        if len(self._took_s) >= MIN_KNOWN:
            self._usual_s = sorted(self._took_s)[int(len(self._took_s) * USUAL)] * MARGIN

    def made_one(self) -> None:
        """A second call was made."""
        self._left -= 1
        self.made += 1


async def hedged(
    first: Callable[[], Awaitable[Answer]], second: Callable[[], Awaitable[Answer] | None], hedges: Hedges
) -> Answer:
    """The answer of the first, or of the second if that is sooner; None from `second`: there is nobody else to ask."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    calls = [asyncio.ensure_future(first())]
    answer = None
    try:
        await asyncio.wait(calls, timeout=hedges.after_s)
        if not calls[0].done() and hedges.after_s is not None and (again := second()) is not None:
            hedges.made_one()
            calls.append(asyncio.ensure_future(again))
        pending = set(calls)
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            well = next((one for one in done if one.exception() is None and one.result().status < 400), None)
            if well is not None or not pending:
                answer = await (well or calls[0])
                hedges.answered(loop.time() - began)
                return answer
        raise AssertionError("one of them was the last")
    finally:
        for one in calls:
            one.cancel()
        for late in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(late, Answer) and late is not answer:
                await late.aclose()
