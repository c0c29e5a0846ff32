"""Retry and failover. Only this layer retries, because nested retries would multiply.

Only possibly billed failures count against `attempts`: server errors, broken responses and timeouts. An unreachable or
busy server did no work, so the request honours its retry delay, within the policy's time limits. Permanent errors are
returned immediately, unless they come from endpoint settings (a rejected API key, a wrong URL), which may differ on
another node. Nothing is retried after the first token.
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
    """Retry policy for one request. Times are in seconds.

    attempts: maximum possibly billed attempts. outage_s: maximum wait while no endpoint is reachable.
    total_s: overall deadline, including waits for busy servers, unless the request sets its own.
    first_pause_s, longest_pause_s: bounds of the exponential backoff used when the server gives no retry delay.
    """

    attempts: int = 4
    outage_s: float = 20.0
    total_s: float = 600.0
    first_pause_s: float = 0.25
    longest_pause_s: float = 8.0


class Asked(Protocol):
    """An endpoint that a request can be retried on."""

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request, like a `Backend`."""
        ...


A = TypeVar("A", bound=Asked)


async def ask_until_answered(
    call: Call,
    choose: Callable[[Collection[A]], A | None],
    patience: Patience,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> tuple[Answer, A]:
    """Retry a request, and return the final response and its endpoint, or raise the last error.

    choose: picks an endpoint other than the failed ones, or returns None to back off. pause: sleeps for the backoff,
    and may return early.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    ends = began + (call.timeout_s or patience.total_s)
    outage_ends: float | None = None  # None if the last attempt reached an endpoint
    failed: list[A] = []
    useless: list[tuple[Answer | MeshError, A]] = []  # misconfigured endpoints, which are not retried
    attempts, rounds = 0, 0
    wait_s: float | None = None  # the shortest retry delay that a server requested
    outcome: Answer | MeshError | None = None
    while True:
        one = choose([*failed, *(place for _, place in useless)])
        if one is None:
            if useless and not failed:
                return _handed_on(*useless[0])
            if outcome is None:
                raise Unreachable(f"no node offers the model {call.model!r} any more")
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
            # An internal error on one server or node may not occur on another.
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
    # Stop vendor SDKs from adding their own retries to ours.
    answer.headers = {**answer.headers, SHOULD_RETRY: "false", TRIED_S: f"{tried_s:.1f}"}
    return answer, one


def _handed_on(outcome: Answer | MeshError, one: A) -> tuple[Answer, A]:
    if isinstance(outcome, MeshError):
        raise outcome
    return outcome, one


def _pause_s(patience: Patience, rounds: int) -> float:
    return backoff_delay(patience.first_pause_s, patience.longest_pause_s, doublings=rounds) * chance.uniform(0.5, 1.0)
