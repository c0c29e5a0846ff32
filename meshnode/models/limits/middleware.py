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
from meshnode.models.endpoints.billable import mark_usage, marked_held, marked_usage
from meshnode.models.limits.accounts import accounts_of, name_of, server_account
from meshnode.models.limits.learned_limits import MINUTE_S, RateLimitLearner, reported_limits
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.output_limit import (
    has_output_limit_field,
    is_cut_short,
    least_output,
    read_whole,
    thinking_tokens,
    with_output_limit,
)
from meshnode.models.limits.output_sizing import (
    ADDED_LIMIT,
    GATHER_S,
    MAX_SENDS,
    SHARES,
    USABLE_SHARE,
    OutputSizing,
    Traffic,
)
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
MAX_CALLERS = 256  # whose traffic an endpoint remembers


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


class _Admission(msgspec.Struct):
    """The resources held by a request under a limit. profile: as it is sent."""

    asked: RequestProfile
    profile: RequestProfile
    charge: Charge
    sizing: OutputSizing | None = None
    risk: Risk = "none"
    estimate: int = 0  # the reservation without the learned excess
    slot: str | None = None  # the account in which it holds a slot for unbounded requests
    discarded: int = 0  # the cost of its earlier responses, which were cut short

    @property
    def lowered_to(self) -> int | None:
        """The output limit that it gets instead of its own, if any."""
        return None if self.profile is self.asked else self.profile.max_output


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
        self._traffic: dict[tuple[str, ...], Traffic] = {}
        self._rejects_added_limit = False
        listed = None if price is None else price.listed
        self._is_openai = listed is not None and listed.provider in ("openai", "azure")
        self._is_claude = settings.api == "anthropic" or (listed is not None and "claude" in listed.info.id)

    async def answer(self, call: Call) -> Answer:
        """Admit, send and settle a request."""
        if self._price is None and call.price is not None:
            return await self._at_price(call.price).answer(call)
        if self._is_paid:
            await self._limits.catch_up_after_gap()
        admission = None
        while True:
            try:
                if call.origin.run:
                    await self._limits.require_active(call.origin)
                admission = None if self._limits.is_open else await self._admit(call, admission)
            except BudgetUsedUp as error:
                return limit_error(str(error), reason=error.code, run_id=error.run_id)
            except _UnknownPrice:
                return self._unknown_price_error(call)
            except InvalidInput as error:
                return limit_error(str(error))
            if admission and call.origin.run and self._limits.has_missed_budget(admission.charge, accounts_of(call)):
                self._release(admission)
            elif admission is None or admission.lowered_to is None:
                break
            elif (response := await self._send_lowered(call, admission, admission.lowered_to)) is not None:
                return response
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

    async def _send_lowered(self, call: Call, admission: _Admission, tokens: int) -> Answer | None:
        """Return a response once it is known to be complete, so that no caller or cache gets a truncated one.

        None if the request must be sent again.
        """
        sizing, lowered = admission.sizing, with_output_limit(call, tokens, is_openai=self._is_openai)
        assert sizing is not None, "only a sized request is lowered"
        response = await self._limits.abandoned.shield(self._send(lowered, admission), is_stream=call.stream)
        whole = await read_whole(response)
        if not is_cut_short(response, tokens):
            return whole
        mark_usage(None)
        sizing.sends, sizing.ceiling, was_shared = sizing.sends + 1, None, sizing.may_share
        if response.status < 400:
            sizing.cut_at = tokens
            admission.discarded = (response.usage and response.usage.money) or admission.discarded
        else:
            sizing.may_share = False
            self._rejects_added_limit |= admission.asked.max_output is None
        if sizing.sends < MAX_SENDS and (response.status < 400 or was_shared):
            return None
        # A paused job resumes once the budget has this much room, which must be worth paying for the request again.
        need = Charge(admission.charge.accounts, 0, 2 * admission.charge.money)
        need.run = call.origin.run
        error = self._limits.cut_short(need, tokens)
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

    async def _admit(self, call: Call, earlier: _Admission | None) -> _Admission | None:
        """Wait until a request may be sent. earlier: its last admission, if that response was cut short."""
        limited = await self._limits.rules((self._server, *accounts_of(call)), is_paid=self._is_paid)
        if not limited:
            return None
        profile, budgets = profile_of(call), [one for one in limited if one[1].money]
        sizing = (earlier and earlier.sizing) or self._sizing_of(call, profile, budgets)
        if sizing is None or not budgets:
            return await self._enter(call, _Admission(profile, profile, Charge([one[0] for one in limited])), budgets)
        sizing.traffic.waiting += 1
        try:
            await self._gather(sizing.traffic, profile, budgets)
            while True:
                admission = _Admission(profile, profile, Charge([one[0] for one in limited]), sizing)
                admission.discarded = earlier.discarded if earlier else 0
                try:
                    return await self._enter(call, admission, budgets)
                except BudgetUsedUp:  # others have spent meanwhile, or a silent node holds a part of the budget
                    if call.origin.run:
                        await self._limits.require_active(call.origin)
                    tried = self._estimator.longest_output(admission.profile) // profile.choices
                    if min(tried, sizing.ceiling or tried) > sizing.least and sizing.may_use_rest:
                        sizing.ceiling = int(min(tried, sizing.ceiling or tried) * USABLE_SHARE)
                    elif sizing.cut_at:
                        raise self._limits.cut_short(admission.charge, sizing.cut_at) from None
                    else:
                        raise
        finally:
            sizing.traffic.waiting -= 1

    def _sizing_of(
        self, call: Call, profile: RequestProfile, budgets: Sequence[tuple[str, Rules]]
    ) -> OutputSizing | None:
        """Return the means to fit a request's output limit to its budgets, or None if it must stay as it is."""
        reservations = self._reservations
        if not (budgets and self._is_paid and call.may_lower_output) or profile.is_background or reservations is None:
            return None
        if not has_output_limit_field(call, profile):
            return None
        key = (call.origin.run, call.origin.user, *(account for account, _ in budgets))
        traffic = self._traffic[key] = self._traffic.pop(key) if key in self._traffic else Traffic()
        if len(self._traffic) > MAX_CALLERS:
            del self._traffic[next(iter(self._traffic))]
        return OutputSizing(
            profile,
            reservations,
            traffic,
            least=least_output(call),
            thinking=thinking_tokens(call, is_claude=self._is_claude),
            may_share=not profile.has_hidden_input,  # a second send would repeat the effects of the server's tools
            may_use_rest=bool(call.origin.run) and profile.tier in ("", "flex"),  # other rates may be estimates
            is_live=call.stream and not call.origin.run,
        )

    async def _gather(self, traffic: Traffic, profile: RequestProfile, budgets: Sequence[tuple[str, Rules]]) -> None:
        """Hold a caller's first large request briefly, so that it takes no more than its share if others follow."""
        assert self._reservations is not None, "only a priced request is sized"
        if traffic.gathers_until_s is None:
            is_large = 8 * self._reservations.estimate(profile) > min(self._limits.room(*one).left for one in budgets)
            traffic.gathers_until_s = clock() + GATHER_S * is_large
        if (wait_s := traffic.gathers_until_s - clock()) > 0:
            await asyncio.sleep(wait_s)

    async def _enter(self, call: Call, admission: _Admission, budgets: Sequence[tuple[str, Rules]]) -> _Admission:
        charge, flow = admission.charge, flow_of(call)
        charge.run = call.origin.run
        charge.tokens, charge.least = self._estimator.rate_tokens(clock(), admission.asked)
        if call.is_local and self._price is None:
            budgets = []
        self._limits.check_size(admission.charge)
        try:
            is_reserved = (self._server, flow) not in self._limits.queues and self._reserve(admission, budgets) is None
            if not (is_reserved and self._limits.try_enter(admission.charge)):
                with clock_stopped(call.origin.mark), marked_held() if call.may_wait else nullcontext():
                    waiting = self._wait(flow, admission, () if is_reserved else budgets)
                    await (waiting if call.may_wait else _briefly(waiting))
            if call.origin.run:  # an end since the first check has closed its account, which then limits nothing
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
                worst_case = self._reservations.worst_case(admission.asked)
                try:
                    with self._limits.waiting_unbounded(admission.charge, account, worst_case):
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
        if (reservations := self._reservations) is None:
            raise _UnknownPrice(self._name)
        profile = self._fitted(admission, budgets)
        if (risk := reservations.risk(profile)) != "none" and self._is_paid:
            room = min((self._limits.room(*one) for one in budgets), key=lambda room: room.left)
            if reservations.try_acquire(room.account, risk, profile, room.left):
                admission.slot = room.account
            elif risk == "output" and not self._rejects_added_limit and admission.sizing and admission.sizing.may_add:
                profile, risk = self._fitted(admission, budgets, ADDED_LIMIT), "none"
            else:
                return room.account
        admission.profile, admission.risk, admission.estimate = profile, risk, reservations.estimate(profile)
        admission.charge.money = admission.estimate + reservations.excess(clock(), risk)
        admission.charge.unlowered = admission.charge.money
        if admission.lowered_to is not None:
            unlowered = msgspec.structs.replace(profile, max_output=admission.asked.max_output or ADDED_LIMIT)
            admission.charge.unlowered += reservations.estimate(unlowered) - admission.estimate
            admission.charge.tokens, admission.charge.least = self._estimator.rate_tokens(clock(), profile)
        return None

    def _fitted(self, admission: _Admission, budgets: Sequence[tuple[str, Rules]], added: int = 0) -> RequestProfile:
        """Return a request's profile at the output limit that its budgets allow now. added: for one without a limit."""
        asked, sizing, reservations = admission.asked, admission.sizing, self._reservations
        if sizing is None or reservations is None:
            return asked
        longest = added or self._estimator.longest_output(asked) // asked.choices
        is_small = reservations.estimate(asked) * SHARES <= min(self._limits.free_budget(*one) for one in budgets)
        if is_small and not added and sizing.ceiling is None:
            return asked
        rooms = [self._limits.room(*one) for one in budgets]
        tokens = sizing.limit(rooms, longest, reservations.excess(clock(), reservations.risk(asked)))
        return msgspec.structs.replace(asked, max_output=tokens) if added or tokens < longest else asked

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
                if admission.sizing is not None:
                    admission.sizing.traffic.outputs.append(usage.completion // admission.profile.choices)
            if reserved and cost is not None and self._reservations is not None:
                if usage.estimated:
                    cost = max(cost, self._unreported_cost(admission, usage))
                risk, estimate = admission.risk, admission.estimate
                self._reservations.learn(clock(), risk, estimate=estimate, reserved=reserved, cost=cost)
        self._spending.record(self._name, call.origin, counted, cost, is_confirmed=not usage.estimated)
        self._release(admission, self._estimator.counted(counted), cost or 0)
        if cost is not None and admission is not None:
            cost += admission.discarded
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
