"""Retry and failover. No other middleware retries, and `attempt_limit` keeps callers' retries from multiplying these.

A request gives up only after it has tried every endpoint, unless it is invalid (`verdicts`). Only possibly billed
failures count against `attempts`: server errors, broken responses and timeouts. An unreachable or busy server did no
work, so the request honors its retry delay, within the policy's time limits. An endpoint that cannot serve the
request, such as one without credit, is not tried again. Nothing is retried after the first token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Protocol

import msgspec

from channels.rng import chance
from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError, Unreachable
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.error_messages import format_retry_time
from meshnode.models.responses.upstream_errors import RETRY_AFTER_MS, SHOULD_RETRY, TRIED_S
from meshnode.models.responses.verdicts import Verdict, may_retry_here, verdict_of
from meshnode.models.routing.stored_responses import may_be_stored_elsewhere


class ModelRetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Retry policy for one request. Times are in seconds.

    attempts: possibly billed attempts after which no endpoint gets a second one.
    outage_s: maximum wait while no endpoint is reachable.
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


async def request_with_retry[A: RetryTarget](
    call: Call,
    choose: Callable[[Collection[A]], A | None],
    policy: ModelRetryPolicy,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
    absence: Callable[[], str] = lambda: "",
    on_billed: Callable[[Answer | MeshError], None] = lambda _: None,
) -> tuple[Answer, A]:
    """Retry a request, and return the final response and its endpoint, or raise the most telling error.

    choose: picks an endpoint other than the failed ones, or returns None to back off. pause: sleeps for the backoff,
    and may return early. absence: explains an outage that has left the model without endpoints, if there is one.
    on_billed: gets each failure that may be billed.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    deadline = began + (call.timeout_s or policy.total_s)
    outage_ends: float | None = None  # None if the last round reached an endpoint
    failed: list[_Failure[A]] = []  # in this round
    billed: list[_Failure[A]] = []
    excluded: list[_Failure[A]] = []  # endpoints that cannot serve this request
    rounds = 0
    while True:
        spent = billed if len(billed) >= policy.attempts else []
        target = choose([one.target for one in (*failed, *excluded, *spent)])
        if target is not None:
            outcome: Answer | MeshError
            try:
                outcome = await target.answer(call)
            except MeshError as error:
                outcome = error
            else:
                if outcome.status < 400:
                    return outcome, target
            failure = _Failure(outcome, verdict_of(outcome, call), target)
            if failure.verdict is Verdict.INVALID and not may_be_stored_elsewhere(call, outcome):
                return failure.result()
            if not may_retry_here(outcome, failure.verdict):
                excluded.append(failure)
                continue
            failed.append(failure)
            if failure.verdict.may_be_billed:
                billed.append(failure)
                on_billed(outcome)
            continue
        waiting = [one for one in failed if not (spent and one.verdict.may_be_billed)]
        reached = [one for one in waiting if one.verdict is not Verdict.UNREACHED]
        if not reached and spent:
            return spent[-1].give_up(loop.time() - began)
        if not waiting and excluded:
            return excluded[0].result()
        if not reached:
            for one in excluded:  # an endpoint that is down would probably reject it too
                if one.verdict is Verdict.UNSUPPORTED and not may_be_stored_elsewhere(call, one.outcome):
                    return one.result()
        outage_ends = None if reached else outage_ends or loop.time() + policy.outage_s
        wait_s = min(filter(None, (one.retry_after_s for one in waiting)), default=None)
        pause_s = _pause_s(policy, rounds) if wait_s is None else wait_s + chance.uniform(0, 0.1) * (wait_s + 0.1)
        if wait_s is None and outage_ends:  # keep trying until the end, since a restart may take nearly that long
            pause_s = min(pause_s, max(policy.first_pause_s, (outage_ends - loop.time()) / 2))
        if call.has_fallback or loop.time() + pause_s > min(deadline, outage_ends or deadline):
            if not waiting:
                reason = absence() or f"no node offers the model {call.model!r} any more"
                raise Unreachable(f"{reason}{format_retry_time(loop.time() - began)}")
            return (reached or waiting)[-1].give_up(loop.time() - began)
        await pause(pause_s)
        failed, rounds = [], rounds + 1


@dataclass(frozen=True)
class _Failure[A: RetryTarget]:
    """One failed attempt."""

    outcome: Answer | MeshError
    verdict: Verdict
    target: A

    @property
    def retry_after_s(self) -> float:
        if isinstance(self.outcome, MeshError):
            return self.outcome.retry_after_s
        return float(self.outcome.headers.get(RETRY_AFTER_MS, 0)) / 1000

    def result(self) -> tuple[Answer, A]:
        if isinstance(self.outcome, MeshError):
            raise self.outcome
        return self.outcome, self.target

    def give_up(self, tried_s: float) -> tuple[Answer, A]:
        if isinstance(self.outcome, MeshError):
            self.outcome.args = (f"{self.outcome}{format_retry_time(tried_s)}",)
        else:  # stop vendor SDKs from adding their own retries to ours
            self.outcome.headers = {**self.outcome.headers, SHOULD_RETRY: "false", TRIED_S: f"{tried_s:.1f}"}
        return self.result()


def _pause_s(policy: ModelRetryPolicy, rounds: int) -> float:
    return backoff_delay(policy.first_pause_s, policy.longest_pause_s, doublings=rounds) * chance.uniform(0.5, 1.0)
