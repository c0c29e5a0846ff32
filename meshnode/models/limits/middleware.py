"""Middleware that reserves quota before each request and reports the actual usage afterwards."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import structlog

from consensus.machines.ledger import Rules
from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, Unreachable
from meshnode.models.limits.accounts import accounts_of, name_of
from meshnode.models.limits.learned_limits import RateLimitLearner, reported_limits
from meshnode.models.limits.prices import DEFAULT_OUTPUT_TOKENS, Price, max_output_tokens, price_of
from meshnode.models.limits.service import LimitService, clock
from meshnode.models.limits.shares import Charge
from meshnode.models.limits.spend_records import Spending
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.upstream_errors import SHOULD_RETRY

log = structlog.get_logger("meshnode.models")

_DECAY = 0.98
#: Vendors whose rate limits count actual output tokens rather than max_tokens.
_COUNTS_ACTUAL_OUTPUT = frozenset({"anthropic", "gemini"})


class TokenEstimator:
    """Estimates a model's token usage from a decaying maximum over recent requests."""

    def __init__(self) -> None:
        self._tokens_per_byte = 0.3
        self._output_tokens = 250.0

    def prompt(self, call: Call) -> int:
        """Estimate the prompt tokens."""
        return math.ceil(len(call.body) * self._tokens_per_byte)

    def total(self, call: Call, most: int | None) -> int:
        """Estimate prompt plus output tokens. most: the output tokens that the vendor counts up front, if any."""
        return self.prompt(call) + (math.ceil(self._output_tokens) if most is None else most)

    def longest(self, most: int | None, longest: int) -> int:
        """Return the output tokens to reserve budget for. longest: the model's maximum, or 0 if unknown.

        The maximum is about a hundred times the typical output. Reserving it for every request without max_tokens would
        exhaust a half-spent budget and allow few concurrent requests.
        """
        usual = max(DEFAULT_OUTPUT_TOKENS, 8 * math.ceil(self._output_tokens))
        return most if most is not None else min(usual, longest or usual)

    def learn(self, call: Call, usage: Usage) -> None:
        """Update the estimates from actual usage."""
        self._tokens_per_byte = min(1.0, max(usage.prompt / (len(call.body) or 1), self._tokens_per_byte * _DECAY))
        self._output_tokens = max(float(usage.completion), self._output_tokens * _DECAY, 1.0)


def warn_without_price(name: str, settings: ModelSettings) -> None:
    """Warn early if a model has a budget but no price, since all its requests will be rejected."""
    if settings.budget_usd and price_of(name, settings) is None:
        log.warning(f"{_unpriced(name)}; until then all calls are rejected")


def _unpriced(name: str) -> str:
    return f"a budget applies but the price of {name} is unknown: set price_input and price_output in [models.{name}]"


def with_limits(
    backend: Backend, name: str, settings: ModelSettings, limits: LimitService, spending: Spending
) -> Backend:
    """Wrap a backend to enforce the mesh's limits and record spending."""
    price = price_of(name, settings)
    estimator = TokenEstimator()
    learner = RateLimitLearner()

    def learn(now_s: float, answer: Answer) -> None:
        learned, is_rate_limited = limits.learned(name), answer.status == 429
        if (reported := reported_limits(answer.headers)) is not None:
            update = learner.on_reported(now_s, learned, reported[0], is_near=is_rate_limited or reported[1])
        else:
            update = None if is_rate_limited else learner.on_unreported(now_s, learned)
        if update is not None:
            limits.learn(name, update)

    async def enter(call: Call) -> Charge | Answer | None:
        accounts = accounts_of(call)
        try:
            limited = await limits.rules(accounts, is_paid=price is not None and price.input + price.output > 0)
        except InvalidInput as error:
            return _limit_error(str(error))
        if not limited:
            return None
        most = max_output_tokens(call)
        tokens, money = estimator.total(call, most), 0
        if settings.api in _COUNTS_ACTUAL_OUTPUT:
            tokens = min(tokens, estimator.total(call, None))
        if any(rules.money for _, rules in limited):
            if price is None:
                return _limit_error(_unpriced(name))
            money = price.at_most(len(call.body), estimator.longest(most, price.longest))  # a token is at least a byte
        too_much = _too_much(limited, tokens, most is not None and settings.api not in _COUNTS_ACTUAL_OUTPUT)
        if too_much is not None:
            return _limit_error(too_much)
        least = min((rules.tokens for _, rules in limited if rules.tokens), default=tokens)
        charge = Charge([account for account, _ in limited], min(tokens, least), money)
        try:
            await limits.enter(charge)
        except BudgetUsedUp as error:
            return _limit_error(str(error), error.code)
        return charge

    async def answer_within_limits(call: Call) -> Answer:
        charge = None if limits.is_open else await enter(call)
        if isinstance(charge, Answer):
            return charge

        def settle(usage: Usage, *, answered: bool = True) -> None:
            usage.money = cost = _cost(price, usage)  # also reported to the caller
            if answered:
                spending.record(name, call.origin, usage, cost)
            if charge is not None:
                limits.leave(charge, tokens=usage.prompt + usage.completion, money=cost or 0)

        try:
            answer = await backend(call)
        except (Unreachable, Closed):
            settle(Usage(), answered=False)
            raise
        except BaseException:
            settle(Usage(estimator.prompt(call), estimated=True))  # the request was sent and may be billed
            raise
        if answer.status < 400:
            if learner.should_sample(now := clock()):
                learn(now, answer)
        elif answer.status == 429 and answer.headers.get(SHOULD_RETRY) != "false":
            learn(clock(), answer)
        if answer.status >= 400:
            settle(Usage(), answered=False)
            return answer

        def read(_: BaseException | None, usage: Usage | None) -> None:
            if usage is not None and not usage.estimated:
                estimator.learn(call, usage)
            reported = usage or Usage(estimated=True)
            settle(reported if reported.prompt else msgspec.structs.replace(reported, prompt=estimator.prompt(call)))

        answer.when_read(read)
        return answer

    return answer_within_limits


def _cost(price: Price | None, usage: Usage) -> int | None:
    return None if price is None else price.of(usage)


def _too_much(limited: Sequence[tuple[str, Rules]], tokens: int, is_sure: bool) -> str | None:
    """Return an error message if the request can never fit within a token limit."""
    for account, rules in limited:
        if is_sure and 0 < rules.tokens < tokens:
            return (
                f"this call may need {tokens:,} tokens, {name_of(account)} may use {rules.tokens:,} a minute: "
                "lower its max_tokens, or raise the limit"
            )
    return None


def _limit_error(message: str, reason: str | None = None) -> Answer:
    """Build a non-retryable 402 response. reason: the error code for Python callers."""
    error = {"message": message, "type": "insufficient_quota", "code": "limit_reached", "param": None}
    body = {"error": {**error, "reason": reason} if reason is not None else error}
    return Answer(402, msgspec.json.encode(body), headers={SHOULD_RETRY: "false", "content-type": "application/json"})
