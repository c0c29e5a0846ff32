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
from meshnode.models.error_messages import format_retry_time
from meshnode.models.request_types import Answer, Call
from meshnode.models.stored_responses import may_be_stored_elsewhere
from meshnode.models.upstream_errors import RETRY_AFTER_MS, SHOULD_RETRY, TRIED_S, is_auth_error, is_busy, is_retryable
from meshnode.recovery import Category, RetryCondition


class ModelRetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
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


class RetryTarget(Protocol):
    """An endpoint that a request can be retried on."""

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request, like a `Backend`."""
        ...


A = TypeVar("A", bound=RetryTarget)


async def request_with_retry(
    call: Call,
    choose: Callable[[Collection[A]], A | None],
    policy: ModelRetryPolicy,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> tuple[Answer, A]:
    """Retry a request, and return the final response and its endpoint, or raise the last error.

    choose: picks an endpoint other than the failed ones, or returns None to back off. pause: sleeps for the backoff,
    and may return early.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    deadline = began + (call.timeout_s or policy.total_s)
    outage_ends: float | None = None  # None if the last attempt reached an endpoint
    failed: list[A] = []
    excluded: list[tuple[Answer | MeshError, A]] = []  # endpoints that cannot serve this request
    attempts, rounds = 0, 0
    wait_s: float | None = None  # the shortest retry delay that a server requested
    outcome: Answer | MeshError | None = None
    while True:
        target = choose([*failed, *(endpoint for _, endpoint in excluded)])
        if target is None:
            if excluded and not failed:
                return _return_or_raise(*excluded[0])
            if outcome is None:
                raise Unreachable(f"no node offers the model {call.model!r} any more")
            pause_s = _pause_s(policy, rounds) if wait_s is None else wait_s + chance.uniform(0, 0.1) * (wait_s + 0.1)
            if loop.time() + pause_s > min(deadline, outage_ends or deadline):
                return _give_up(outcome, failed, loop.time() - began)
            await pause(pause_s)
            failed, wait_s, rounds = [], None, rounds + 1
            continue
        retry_after_s: float | None = None
        try:
            answer = await target.answer(call)
        except MeshError as error:
            if may_be_stored_elsewhere(call, error):
                excluded.append((error, target))
                continue
            # An internal error on one server or node may not occur on another.
            if error.helps in (RetryCondition.NEVER, RetryCondition.PERSON) and error.category is not Category.PROGRAM:
                raise
            if error.code in ("bad_answer", NoLeader.code):  # fail over, but do not wait for this endpoint
                excluded.append((error, target))
                continue
            outcome, retry_after_s = error, error.retry_after_s or None
            if error.category in (Category.UNREACHED, Category.STOPPING):
                outage_ends = outage_ends or loop.time() + policy.outage_s
            else:
                outage_ends = None
                attempts += error.category is not Category.BUSY
        else:
            if is_auth_error(answer.status) or may_be_stored_elsewhere(call, answer):
                excluded.append((answer, target))
                continue
            if not is_retryable(answer.status) or answer.headers.get(SHOULD_RETRY) == "false":
                return answer, target
            outcome, outage_ends = answer, None
            retry_after_s = float(answer.headers.get(RETRY_AFTER_MS, 0)) / 1000 or None
            attempts += not is_busy(answer.status)
        failed.append(target)
        if retry_after_s is not None:
            wait_s = retry_after_s if wait_s is None else min(wait_s, retry_after_s)
        if attempts >= policy.attempts or loop.time() >= deadline:
            return _give_up(outcome, failed, loop.time() - began)


def _give_up(outcome: Answer | MeshError, failed: list[A], tried_s: float) -> tuple[Answer, A]:
    if isinstance(outcome, MeshError):
        outcome.args = (f"{outcome}{format_retry_time(tried_s)}",)
    answer, target = _return_or_raise(outcome, failed[-1])
    # Stop vendor SDKs from adding their own retries to ours.
    answer.headers = {**answer.headers, SHOULD_RETRY: "false", TRIED_S: f"{tried_s:.1f}"}
    return answer, target


def _return_or_raise(outcome: Answer | MeshError, target: A) -> tuple[Answer, A]:
    if isinstance(outcome, MeshError):
        raise outcome
    return outcome, target


def _pause_s(policy: ModelRetryPolicy, rounds: int) -> float:
    return backoff_delay(policy.first_pause_s, policy.longest_pause_s, doublings=rounds) * chance.uniform(0.5, 1.0)
