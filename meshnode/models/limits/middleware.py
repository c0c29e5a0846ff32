"""Middleware that reserves quota before each request and reports the actual usage afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack, nullcontext
from functools import partial

import msgspec
import structlog

from consensus.machines.ledger import NONE, Rules
from meshnode.core.config.models import ModelSettings
from meshnode.core.config.vendors import vendor_of
from meshnode.core.host.setup_advice import set_price
from meshnode.core.text.section_names import model_section
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, Overloaded, Unreachable
from meshnode.models.endpoints.billable import marked_usage
from meshnode.models.limits.accounts import accounts_of, name_of, server_account
from meshnode.models.limits.learned_limits import MINUTE_S, RateLimitLearner, reported_limits
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.output_limit import is_cut_short, least_output, read_whole, with_output_limit
from meshnode.models.limits.price_list import spelling_hint
from meshnode.models.limits.prices import price_of
from meshnode.models.limits.request_profile import RequestProfile, profile_of
from meshnode.models.limits.reservations import Reservations, Risk
from meshnode.models.limits.service import WAIT_S, LimitService, clock
from meshnode.models.limits.spend_records import SpendRecords
from meshnode.models.limits.token_estimator import TokenEstimator
from meshnode.models.middleware.fair_queue import Flow, flow_of
from meshnode.models.middleware.throttle import Throttle
from meshnode.models.request_types import Answer, Backend, Call, Usage, UsageDetails
from meshnode.models.responses.upstream_errors import SHOULD_RETRY
from meshnode.models.responses.verdicts import UNLISTED_MODEL
from meshnode.programs.tasks.model_requests import clock_stopped

log = structlog.get_logger("meshnode.models")

LEASE_WAIT_S = 1.0
MAX_SUPPLIED_PRICES = 16
#: The part of a budget's remainder that a lowered request reserves, so that it still fits after waiting for its turn.
USABLE_SHARE = 31 / 32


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


class _UnknownPrice(InvalidInput):
    """A budget applies to a model without a price."""


def with_limits(
    backend: Backend,
    name: str,
    settings: ModelSettings,
    limits: LimitService,
    spending: SpendRecords,
    throttle: Throttle | None = None,
    *,
    unpriced: str | None = "",
) -> Backend:
    """Wrap a backend to enforce the mesh's limits and record spending.

    throttle: the endpoint's concurrency limit. unpriced: the error for a request under a budget if its price is
    unknown; empty for the usual one, and None to allow the request.
    """
    return _LimitedBackend(backend, name, settings, limits, spending, throttle, unpriced).answer


class _Lowered(msgspec.Struct):
    """A request whose output limit was lowered to `tokens` for the budget of `account`. worst_case: the original's."""

    call: Call
    tokens: int
    account: str
    worst_case: int


class _Admission(msgspec.Struct):
    """The resources held by a request under a limit."""

    profile: RequestProfile
    charge: Charge
    risk: Risk = "none"
    estimate: int = 0  # the reservation without the learned excess
    slot: str | None = None  # the account in which it holds a slot for unbounded requests
    lowered: _Lowered | None = None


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
        unpriced: str | None,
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
        self._is_paid = price is not None and price.input + price.output > 0
        self._estimator = TokenEstimator(settings.api)
        self._reservations = None if price is None else Reservations(price, self._estimator)
        self._learner = RateLimitLearner()
        self._next_cleanup_s = 0.0

    async def answer(self, call: Call) -> Answer:
        """Admit, send and settle a request."""
        if self._price is None and call.price is not None:
            return await self._at_price(call.price).answer(call)
        if self._is_paid:
            await self._limits.catch_up_after_gap()
        try:
            if call.origin.run:
                await self._limits.require_active(call.origin)
            admission = None if self._limits.is_open else await self._admit(call)
        except BudgetUsedUp as error:
            return limit_error(str(error), reason=error.code, run_id=error.run_id)
        except _UnknownPrice:
            return self._unknown_price_error(call)
        except InvalidInput as error:
            return limit_error(str(error))
        if admission is not None and admission.lowered is not None:
            return await self._send_lowered(admission.lowered, admission)
        request = self._send(call, admission)
        if not self._is_paid:  # aborting it frees its server, and there is no cost to learn
            return await request
        return await self._limits.abandoned.shield(request, is_stream=call.stream)

    def _at_price(self, price: tuple[float, float]) -> _LimitedBackend:
        """Return this endpoint's accounting at the price that a job has supplied."""
        if price not in self._by_price:
            if len(self._by_price) >= MAX_SUPPLIED_PRICES:
                del self._by_price[next(iter(self._by_price))]
            settings = msgspec.structs.replace(self._settings, price_input=price[0], price_output=price[1])
            self._by_price[price] = _LimitedBackend(
                self._backend, self._name, settings, self._limits, self._spending, self._throttle, None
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
        return limit_error(message, reason=UNLISTED_MODEL if hint or is_vendors else "")

    async def _send_lowered(self, lowered: _Lowered, admission: _Admission) -> Answer:
        """Withhold the response until it is known to be complete, so that no caller or cache gets a truncated one."""
        call = lowered.call
        response = await self._limits.abandoned.shield(self._send(call, admission), is_stream=call.stream)
        whole = await read_whole(response)
        if not is_cut_short(response, lowered.tokens):
            return whole
        # A paused job resumes once the budget has this much room, which must be worth paying for the request again.
        need = Charge([lowered.account], 0)
        need.run, need.money = call.origin.run, min(lowered.worst_case, 2 * admission.charge.money)
        error = self._limits.cut_short(lowered.account, need, lowered.tokens)
        return limit_error(str(error), reason=error.code, run_id=error.run_id)

    async def _send(self, call: Call, admission: _Admission | None) -> Answer:
        try:
            answer = await self._backend(call)
        except (Unreachable, Closed):
            self._release(admission)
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
                self._release(admission)
            else:
                self._settle(call, admission, answer.usage)  # a failure that the server bills
            if answer.status == 429 and answer.headers.get(SHOULD_RETRY) != "false":
                self._learn_limits(answer)
        return answer

    async def _admit(self, call: Call) -> _Admission | None:
        limited = await self._limits.rules((self._server, *accounts_of(call)), is_paid=self._is_paid)
        if not limited:
            return None
        # A script handles the error of a budget that it has set itself, so that one lowers no limit.
        inner_run = call.origin.inner_run if call.origin.inner_run != call.origin.run else ""
        profile, budgets = profile_of(call), [one for one in limited if one[1].money and one[0] != f"run {inner_run}"]
        if not (budgets and self._is_paid and call.may_lower_output) or profile.is_background:
            return await self._enter(call, profile, limited)
        ceiling = None
        while True:
            lowered = self._lower(call, profile, budgets, ceiling)
            sent = call if lowered is None else lowered.call
            try:
                admission = await self._enter(sent, profile if lowered is None else profile_of(sent), limited)
            except BudgetUsedUp as error:  # others have spent meanwhile, or hold a part of the budget
                if (lowered is None and ceiling is not None) or (inner_run and error.run_id == inner_run):
                    raise
                tried = lowered.tokens if lowered else self._estimator.longest_output(profile) // profile.choices
                if tried <= least_output(call):
                    raise
                ceiling = int(tried * USABLE_SHARE)
            else:
                admission.lowered = lowered
                return admission

    def _lower(
        self, call: Call, profile: RequestProfile, budgets: Sequence[tuple[str, Rules]], ceiling: int | None
    ) -> _Lowered | None:
        """Fit a request's output limit to the budgets and a ceiling. None if it fits already, or cannot be lowered."""
        reservations, listed = self._reservations, None if self._price is None else self._price.listed
        assert reservations is not None, "only a priced request is lowered"
        left, account = min((self._limits.budget_left(*one), one[0]) for one in budgets)
        left -= reservations.excess(clock(), reservations.risk(profile))
        if (worst_case := reservations.estimate(profile)) <= left and ceiling is None:
            return None
        tokens = reservations.affordable_output(profile, int(left * USABLE_SHARE))
        tokens = max(least_output(call), tokens if ceiling is None else min(tokens, ceiling))
        if tokens * profile.choices >= self._estimator.longest_output(profile):
            return None
        changed = with_output_limit(
            call, tokens, is_openai=listed is not None and listed.provider in ("openai", "azure")
        )
        return _Lowered(changed, tokens, account, worst_case) if profile_of(changed).max_output == tokens else None

    async def _enter(self, call: Call, profile: RequestProfile, limited: Sequence[tuple[str, Rules]]) -> _Admission:
        tokens, least = self._estimator.rate_tokens(clock(), profile)
        admission = _Admission(profile, Charge([account for account, _ in limited], tokens, least=least))
        admission.charge.run = call.origin.run
        budgets, flow = [one for one in limited if one[1].money], flow_of(call)
        if call.is_local and self._price is None:
            budgets = []
        self._limits.check_size(admission.charge)
        try:
            is_reserved = (self._server, flow) not in self._limits.queues and self._reserve(admission, budgets) is None
            if not (is_reserved and self._limits.try_enter(admission.charge)):
                with clock_stopped(call.origin.mark):
                    waiting = self._wait(flow, admission, () if is_reserved else budgets)
                    await (waiting if call.may_wait else _briefly(waiting))
                if call.origin.run:  # its end removes the budget that it may have waited for
                    await self._limits.require_active(call.origin)
        except BaseException:
            self._release(admission)
            raise
        return admission

    async def _wait(self, flow: Flow, admission: _Admission, budgets: Sequence[tuple[str, Rules]]) -> None:
        """Wait for quota, leaving the endpoint's slot to other callers. budgets: those still to be reserved.

        The flow's turn ends only once the request has a slot again, so at most one of its requests holds unused quota.
        """
        began_s, released = clock(), nullcontext() if self._throttle is None else self._throttle.released(flow)
        async with AsyncExitStack() as turn, released:
            await turn.enter_async_context(self._limits.queues.turn((self._server, flow), admission.charge, WAIT_S))
            while (account := self._reserve(admission, budgets)) is not None:
                assert self._reservations is not None, "only a priced request can lack a slot"
                try:
                    async with asyncio.timeout(began_s + WAIT_S - clock()):
                        await self._reservations.released()
                except TimeoutError:
                    why = f"the budget of {name_of(account)} allows few concurrent calls of unknown cost; raise it"
                    raise Overloaded(f"no quota within {WAIT_S:g} s: {why}", retry_after_s=10.0) from None
            await self._limits.enter(admission.charge)

    def _reserve(self, admission: _Admission, budgets: Sequence[tuple[str, Rules]]) -> str | None:
        """Size the budget reservation.

        If the request's cost has no known bound and an account has no free slot for it, return that account instead.
        """
        if not budgets or (self._price is None and self._unpriced is None):
            return None
        reservations, profile = self._reservations, admission.profile
        if reservations is None:
            raise _UnknownPrice(self._name)
        if (risk := reservations.risk(profile)) != "none" and self._is_paid:
            left, account = min((self._limits.budget_left(*one), one[0]) for one in budgets)
            if not reservations.try_acquire(account, risk, profile, left):
                return account
            admission.slot = account
        admission.risk, admission.estimate = risk, reservations.estimate(profile)
        admission.charge.money = admission.estimate + reservations.excess(clock(), risk)
        return None

    def _settle(self, call: Call, admission: _Admission | None, usage: Usage | None) -> None:
        """Record the cost of a request that reached the model, and report it to the caller in `usage.money`."""
        usage = usage or Usage(estimated=True)
        counted = usage
        if usage.estimated or not (usage.prompt or usage.details):
            profile = profile_of(call) if admission is None else admission.profile
            counted = msgspec.structs.replace(usage, prompt=usage.prompt or self._estimator.prompt(profile))
            if profile.is_background:
                counted.completion = self._estimator.longest_output(profile)  # the real output was not seen
        cost = None if self._price is None else self._price.of(counted)
        self._estimator.remember_response(usage)
        if admission is not None:
            reserved = admission.charge.money
            if counted is usage:
                self._estimator.learn(clock(), admission.profile, usage)
            if reserved and cost is not None and self._reservations is not None:
                if usage.estimated:
                    cost = max(cost, self._unreported_cost(admission, usage))
                risk, estimate = admission.risk, admission.estimate
                self._reservations.learn(clock(), risk, estimate=estimate, reserved=reserved, cost=cost)
        self._spending.record(self._name, call.origin, counted, cost, is_confirmed=not usage.estimated)
        self._release(admission, self._estimator.counted(counted), cost or 0)
        written, tier = (0, "") if usage.details is None else (usage.details.written, usage.details.tier)
        usage.money, usage.details = cost, UsageDetails(written, tier=tier) if written or tier else None

    def _unreported_cost(self, admission: _Admission, reported: Usage) -> int:
        """Estimate the cost without final usage: reported input plus the longest output, at most the reservation."""
        if self._price is None or not reported.prompt or admission.risk == "hidden input":
            return admission.charge.money
        longest = msgspec.structs.replace(reported, completion=self._estimator.longest_output(admission.profile))
        return min(admission.charge.money, self._price.of(longest))

    def _release(self, admission: _Admission | None, tokens: int = 0, money: int = 0) -> None:
        if admission is not None:
            self._limits.leave(admission.charge, tokens=tokens, money=money)
            if admission.slot is not None and self._reservations is not None:
                self._reservations.release(admission.slot, admission.risk)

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


async def _briefly(waiting: Awaitable[None]) -> None:
    """Wait long enough to lease quota that the mesh has left, but not for more to accrue."""
    try:
        await asyncio.wait_for(waiting, LEASE_WAIT_S)
    except TimeoutError:
        raise Overloaded("this model's rate limit is reached", retry_after_s=10.0) from None


def limit_error(message: str, **details: str) -> Answer:
    """Build a non-retryable 402 response. details: for Python callers; `reason` is the error's code."""
    error = {"message": message, "type": "insufficient_quota", "code": "limit_reached", "param": None}
    body = {"error": error | {name: value for name, value in details.items() if value}}
    return Answer(402, msgspec.json.encode(body), headers={SHOULD_RETRY: "false", "content-type": "application/json"})
