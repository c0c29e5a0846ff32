"""Middleware that reserves quota before each request and reports the actual usage afterwards."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

import msgspec

from consensus.machines.ledger import NONE
from meshnode.core.config.models import ModelSettings
from meshnode.core.config.vendors import vendor_of
from meshnode.core.host.setup_advice import set_price
from meshnode.core.logs import get_logger
from meshnode.core.text.section_names import model_section
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, Unreachable
from meshnode.models.endpoints.billable import marked_usage
from meshnode.models.limits.accounts import accounts_of, server_account
from meshnode.models.limits.admission import AdmissionControl, AdmittedRequest, UnknownPrice
from meshnode.models.limits.learned_limits import MINUTE_S, RateLimitLearner, reported_limits
from meshnode.models.limits.lowered_requests import LoweredRequest
from meshnode.models.limits.output_limit import with_output_limit
from meshnode.models.limits.output_sizing import OutputSizing
from meshnode.models.limits.price_list import spelling_hint
from meshnode.models.limits.prices import price_of
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.reservations import Reservations
from meshnode.models.limits.service import LimitService, clock
from meshnode.models.limits.spend_records import SpendRecords
from meshnode.models.middleware.throttle import Throttle
from meshnode.models.request_types import Answer, Backend, Call, Usage, UsageDetails
from meshnode.models.responses.upstream_errors import SHOULD_RETRY
from meshnode.models.responses.verdicts import UNLISTED_MODEL
from meshnode.recovery import Reason

log = get_logger("meshnode.models")

MAX_SUPPLIED_PRICES = 16
_UNREPORTED_MARGIN = 2.5  # on a long prompt's estimated tokens, which no response will correct


class SenderDied(Exception):
    """The process that was sending a request has died, and its response with it."""


def warn_without_price(name: str, settings: ModelSettings) -> None:
    """Warn early if a model's price is incomplete, or unknown although it has a budget."""
    price = price_of(name, settings)
    if price is None:
        if settings.budget_usd:
            log.warning(f"{_unpriced(name)}; until then all calls are rejected", section=name)
    elif price.listed is None and None in (settings.price_input, settings.price_output):
        problem = "sets one of price_input and price_output, which is used for both; set the other"
        log.warning(f"{model_section(name)} {problem}", section=name)


def _unpriced(name: str) -> str:
    return f"a budget applies but the price of {name} is unknown: {set_price(name)}"


def price_advice(name: str) -> str:
    """Return how a job's user supplies a model's price."""
    return f"give `exec`, `submit` or `runs resume` its USD per million tokens with --price {name}=INPUT,OUTPUT"


def with_limits(
    backend: Backend,
    name: str,
    settings: ModelSettings,
    limits: LimitService,
    spending: SpendRecords,
    throttle: Throttle | None = None,
    *,
    unpriced: str = "",
) -> Backend:
    """Wrap a backend to enforce the mesh's limits and record spending.

    throttle: the endpoint's concurrency limit. unpriced: the error for a request under a budget if its price is
    unknown; empty for the usual one.
    """
    return _LimitedBackend(backend, name, settings, limits, spending, throttle, unpriced).answer


class _LimitedBackend:
    """One endpoint's admission and accounting."""

    def __init__(
        self,
        backend: Backend,
        name: str,
        settings: ModelSettings,
        limits: LimitService,
        spending: SpendRecords,
        throttle: Throttle | None,
        unpriced: str,
    ) -> None:
        self._unpriced = unpriced
        self._settings = settings
        self._by_price: dict[tuple[float, float], _LimitedBackend] = {}
        self._throttle = throttle
        self._backend = backend
        self._name = name
        self._limits = limits
        self._spending = spending
        self._server = server_account(name, settings)
        self._price = price = price_of(name, settings)
        self._control = AdmissionControl(self._server, price, settings, limits, throttle)
        self._estimator, self._reservations = self._control.estimator, self._control.reservations
        self._learner = RateLimitLearner()
        self._next_cleanup_s = 0.0
        listed = None if price is None else price.listed
        self._is_openai = listed is not None and listed.provider in ("openai", "azure")

    async def answer(self, call: Call, sizing: OutputSizing | None = None) -> Answer:
        """Admit, send and settle a request. sizing: that of its earlier sends, if there were any."""
        if self._price is None and call.price is not None:
            return await self._at_price(call.price).answer(call)
        if self._control.is_paid:
            await self._limits.catch_up_after_gap()
        while True:
            try:
                if call.origin.run:
                    await self._limits.require_active(call.origin)
                admission = None if self._limits.is_open else await self._control.admit(call, sizing)
            except BudgetUsedUp as error:
                return _budget_error(error)
            except UnknownPrice:
                return self._unknown_price_error(call)
            except InvalidInput as error:
                return limit_error(str(error))
            if admission and call.origin.run and self._limits.has_missed_budget(admission.charge, accounts_of(call)):
                self._control.release(admission)
            else:
                break
        if admission is None or admission.lowered_to is None:
            return await self._start(call, admission)
        lowered = with_output_limit(call, admission.lowered_to, is_openai=self._is_openai)
        request = LoweredRequest(call, admission, self._limits, self.answer)
        try:
            return await request.outcome(self._start(lowered, admission))
        except BudgetUsedUp as error:
            return _budget_error(error)

    def _start(self, call: Call, admission: AdmittedRequest | None) -> Awaitable[Answer]:
        request = self._send(call, admission)
        if not self._control.is_paid:  # aborting it frees its server, and there is no cost to learn
            return request
        return self._limits.abandoned.shield(request, is_stream=call.stream)

    def _at_price(self, price: tuple[float, float]) -> _LimitedBackend:
        """Return this endpoint's accounting at the price that a job has supplied."""
        if price not in self._by_price:
            if len(self._by_price) >= MAX_SUPPLIED_PRICES:
                del self._by_price[next(iter(self._by_price))]
            settings = msgspec.structs.replace(self._settings, price_input=price[0], price_output=price[1])
            self._by_price[price] = _LimitedBackend(
                self._backend, self._name, settings, self._limits, self._spending, self._throttle, ""
            )
        return self._by_price[price]

    def _unknown_price_error(self, call: Call) -> Answer:
        name, is_vendors = self._name, vendor_of(self._name) is not None
        for_job = f"a budget applies but the price of {name} is unknown: {price_advice(name)}"
        message = self._unpriced or (for_job if call.is_job else _unpriced(name))
        if hint := spelling_hint(
            name if is_vendors or self._unpriced else self._settings.model or name, self._settings.base
        ):
            message = f"{hint} If the name is right: {message}"
        return limit_error(message, reason=UNLISTED_MODEL if hint or is_vendors else Reason.UNKNOWN_PRICE)

    async def _send(self, call: Call, admission: AdmittedRequest | None) -> Answer:
        if admission is not None:
            admission.sent_s = clock()
        try:
            answer = await self._backend(call)
        except Unreachable, Closed:
            self._control.release(admission)
            raise
        except SenderDied:
            self._settle(call, admission, None, is_lost=True)
            raise
        except BaseException:
            self._settle(call, admission, marked_usage())  # the request was sent and may be billed
            raise
        if answer.status < 400:
            may_be_unfinished = answer.body is not None and (answer.usage is None or answer.usage.estimated)
            charge = partial(self._settle, call, admission)
            if not (may_be_unfinished and self._limits.background.follow(call, answer, self._backend, charge)):
                answer.when_read(lambda _, usage: charge(usage))
            if self._learner.should_sample(clock()):
                self._learn_limits(answer)
        else:
            if answer.usage is None:
                self._control.release(admission)
            else:
                self._settle(call, admission, answer.usage)  # a failure that the server bills
            if answer.status == 429 and answer.headers.get(SHOULD_RETRY) != "false":
                self._learn_limits(answer)
        return answer

    def _settle(
        self, call: Call, admission: AdmittedRequest | None, usage: Usage | None, *, is_lost: bool = False
    ) -> None:
        """Record the cost of a request that reached the model, and report it to the caller in `usage.money`."""
        usage = usage or Usage(estimated=True)
        counted = usage
        if usage.estimated or not (usage.prompt or usage.details):
            profile = profile_of(call) if admission is None else admission.profile
            counted = msgspec.structs.replace(usage, prompt=usage.prompt or self._estimator.prompt(profile))
            if profile.is_background:
                counted.completion = self._estimator.longest_output(profile)  # the real output was not seen
            elif usage.estimated and profile.max_output is not None:  # a count by bytes can be too high
                counted.completion = min(counted.completion, self._estimator.longest_output(profile))
        cost = None if self._price is None else self._price.of(counted)
        self._estimator.remember_response(usage)
        if admission is not None:
            reserved = admission.charge.money
            if counted is usage:
                self._estimator.learn(clock(), admission.profile, usage)
                if admission.traffic is not None:
                    admission.traffic.learn(admission.profile, usage)
            if reserved and cost is not None and self._reservations is not None:
                if is_lost:
                    cost = max(cost, admission.charge.if_lost)
                elif usage.estimated:
                    cost = max(cost, self._unreported_cost(call, admission, usage, self._reservations))
                risk, estimate = admission.risk, admission.estimate
                if risk in ("media", "hidden input") and counted is usage:
                    # Unused output would hide the excess, which a request with a lower output limit must reserve too.
                    estimate = min(estimate, self._reservations.visible_cost(admission.profile, usage.completion))
                if admission.profile.text_tokens is None:  # the excess of dense text says nothing about other requests
                    self._reservations.learn(clock(), risk, estimate=estimate, reserved=reserved, cost=cost)
        self._spending.record(self._name, call.origin, counted, cost, is_confirmed=not usage.estimated)
        self._control.release(admission, self._estimator.counted(counted), cost or 0)
        if cost is not None and admission is not None and admission.sizing is not None:
            cost += admission.sizing.discarded
        written, tier = (0, "") if usage.details is None else (usage.details.written, usage.details.tier)
        usage.money, usage.details = cost, UsageDetails(written, tier=tier) if written or tier else None

    def _unreported_cost(
        self, call: Call, admission: AdmittedRequest, reported: Usage, reservations: Reservations
    ) -> int:
        """Estimate the cost of a request without final usage, at most its reservation."""
        traffic = admission.traffic
        assert traffic is not None, "a request that reserves money has a caller"
        profile = admission.profile.with_estimated_text(_UNREPORTED_MARGIN * traffic.tokens_per_byte)
        reserved = admission.estimate + admission.excess
        is_stream = call.stream or reported.completion > 0  # a direct request does not say so
        if is_stream and not profile.is_background:
            duration_s = clock() - admission.sent_s
            output = self._estimator.unfinished_output(profile, reported.completion, traffic.needed, duration_s)
        elif reported.prompt:
            output = self._estimator.longest_output(profile)
        else:
            return reserved
        return min(reserved, reservations.unfinished_cost(profile, reported, output, admission.excess))

    def _learn_limits(self, answer: Answer) -> None:
        limits, learner = self._limits, self._learner
        if clock() >= self._next_cleanup_s and limits.learned(f"model {self._name}") != NONE:
            limits.learn(f"model {self._name}", NONE)  # earlier releases applied it to all endpoints
            self._next_cleanup_s = clock() + MINUTE_S
        learned, is_rate_limited = limits.learned(self._server), answer.status == 429
        if (reported := reported_limits(answer.headers)) is not None:
            update = learner.on_reported(clock(), learned, reported[0], is_near=is_rate_limited or reported[1])
        else:
            update = None if is_rate_limited else learner.on_unreported(clock(), learned)
        if update is not None:
            limits.learn(self._server, update)


def _budget_error(error: BudgetUsedUp) -> Answer:
    return limit_error(str(error), reason=error.code, run_id=error.run_id)


def limit_error(message: str, **details: str) -> Answer:
    """Build a non-retryable 402 response. details: for Python callers; `reason` is the error's code."""
    error = {"message": message, "type": "insufficient_quota", "code": "limit_reached", "param": None}
    body = {"error": error | {name: value for name, value in details.items() if value}}
    return Answer(402, msgspec.json.encode(body), headers={SHOULD_RETRY: "false", "content-type": "application/json"})
