"""Asks again, or somebody else, when that may help. The one layer that does: two of them would multiply.

What counts against `attempts` is what may have been paid for: a server that broke, broke off, or was too slow. One that
can't be reached, or says that it is busy, has done nothing, so a call waits for it, as long as it says, up to the
limits of time below. Final refusals are handed on at once, but for those that are about the endpoint's settings: a
refused key, or an address where no model server is. Another node may have better ones. After the first token nothing is
repeated: a backend returns then, and this loop is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol, TypeVar

import msgspec

from channels.rng import chance
from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError, NoLeader, Unreachable
from meshnode.models.error_messages import tried
from meshnode.models.request_types import Answer, Call
from meshnode.models.upstream_errors import RETRY_AFTER_MS, SHOULD_RETRY, TRIED_S, is_busy, is_locked, is_repeatable
from meshnode.recovery import Category, Helps


class Patience(msgspec.Struct, frozen=True, kw_only=True):
    """How much one call tries. Times are seconds.

    attempts: tries that may have cost something. outage_s: how long it waits while no endpoint answers at all.
    total_s: for the whole, if the call itself does not say; also how long it waits for one that is busy.
    first_pause_s, longest_pause_s: between tries where the server does not say when; the pauses double.
    """

    attempts: int = 4
    outage_s: float = 20.0
    total_s: float = 600.0
    first_pause_s: float = 0.25
    longest_pause_s: float = 8.0


class Asked(Protocol):
    """Somebody to ask."""

    def answer(self, call: Call) -> Awaitable[Answer]:
        """As a backend does."""
        ...


A = TypeVar("A", bound=Asked)


async def ask_until_answered(
    call: Call,
    choose: Callable[[Collection[A]], A | None],
    patience: Patience,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> tuple[Answer, A]:
    """The answer of the first that gives one, and who that was.

    choose: whom to ask, given those who have just failed; None: they are all there are, so it is time to wait. pause:
    waits for so many seconds, or until it is worth another try. Raises what the last of them raised.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    ends = began + (call.timeout_s or patience.total_s)
    outage_ends: float | None = None  # None: somebody was reached at the last try
    failed: list[A] = []
    useless: list[tuple[Answer | MeshError, A]] = []  # refused for their settings: the same call gets the same again
    attempts, rounds = 0, 0
    wait_s: float | None = None  # the shortest that anybody asked for
    outcome: Answer | MeshError | None = None
    while True:
        one = choose([*failed, *(place for _, place in useless)])
        if one is None:
            if useless and not failed:
                return _handed_on(*useless[0])
            if outcome is None:
                raise Unreachable(f"nobody offers the model {call.model!r} any more")
            pause_s = _pause_s(patience, rounds) if wait_s is None else wait_s + chance.uniform(0, 0.1) * (wait_s + 0.1)
            if loop.time() + pause_s > min(ends, outage_ends or ends):
                return _given_up(outcome, failed, loop.time() - began)
            await pause(pause_s)
            failed, wait_s, rounds = [], None, rounds + 1
            continue
        said_s: float | None = None
        try:
            answer = await one.answer(call)
        except MeshError as error:
            # What broke in a server's or a node's own code may not break in another's.
            if error.helps in (Helps.NEVER, Helps.PERSON) and error.category is not Category.PROGRAM:
                raise
            if error.code in ("bad_answer", NoLeader.code):  # fail over, but do not wait for this endpoint
                useless.append((error, one))
                continue
            outcome, said_s = error, error.retry_after_s or None
            if error.category in (Category.UNREACHED, Category.STOPPING):
                outage_ends = outage_ends or loop.time() + patience.outage_s
            else:
                outage_ends = None
                attempts += error.category is not Category.BUSY
        else:
            if is_locked(answer.status):
                useless.append((answer, one))
                continue
            if not is_repeatable(answer.status) or answer.headers.get(SHOULD_RETRY) == "false":
                return answer, one
            outcome, outage_ends = answer, None
            said_s = float(answer.headers.get(RETRY_AFTER_MS, 0)) / 1000 or None
            attempts += not is_busy(answer.status)
        failed.append(one)
        if said_s is not None:
            wait_s = said_s if wait_s is None else min(wait_s, said_s)
        if attempts >= patience.attempts or loop.time() >= ends:
            return _given_up(outcome, failed, loop.time() - began)


def _given_up(outcome: Answer | MeshError, failed: list[A], tried_s: float) -> tuple[Answer, A]:
    if isinstance(outcome, MeshError):
        outcome.args = (f"{outcome}{tried(tried_s)}",)
    answer, one = _handed_on(outcome, failed[-1])
    # The vendors' clients repeat by themselves what we have repeated already.
    answer.headers = {**answer.headers, SHOULD_RETRY: "false", TRIED_S: f"{tried_s:.1f}"}
    return answer, one


def _handed_on(outcome: Answer | MeshError, one: A) -> tuple[Answer, A]:
    if isinstance(outcome, MeshError):
        raise outcome
    return outcome, one


def _pause_s(patience: Patience, rounds: int) -> float:
    return backoff_delay(patience.first_pause_s, patience.longest_pause_s, doublings=rounds) * chance.uniform(0.5, 1.0)
