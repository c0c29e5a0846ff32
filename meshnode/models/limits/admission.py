"""Admits a request to an endpoint: fits its output limit to its budgets, sizes its reservation, and waits for quota."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack, nullcontext

import msgspec

from consensus.machines.ledger import Rules
from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, Overloaded
from meshnode.models.endpoints.billable import marked_held
from meshnode.models.limits.accounts import accounts_of, name_of
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.output_limit import has_output_limit_field, least_output, thinking_tokens
from meshnode.models.limits.output_sizing import ADDED_LIMIT, GATHER_S, SHARES, USABLE_SHARE, OutputSizing, Traffic
from meshnode.models.limits.prices import Price
from meshnode.models.limits.request_profile import RequestProfile, profile_of
from meshnode.models.limits.reservations import Reservations, Risk
from meshnode.models.limits.service import WAIT_S, LimitService, clock
from meshnode.models.limits.token_estimator import TokenEstimator
from meshnode.models.middleware.fair_queue import Flow, flow_of
from meshnode.models.middleware.throttle import Throttle
from meshnode.models.request_types import Call
from meshnode.programs.tasks.model_requests import clock_stopped

LEASE_WAIT_S = 1.0
MAX_CALLERS = 256  # whose traffic an endpoint remembers


class UnknownPrice(Exception):
    """A budget applies to a model without a price. The middleware turns this into a response."""


class AdmittedRequest(msgspec.Struct):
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


class AdmissionControl:
    """One endpoint's admissions. server: its account. allows_unpriced: a budget admits requests without a price."""

    def __init__(
        self,
        server: str,
        price: Price | None,
        settings: ModelSettings,
        limits: LimitService,
        throttle: Throttle | None,
        *,
        allows_unpriced: bool,
    ) -> None:
        self.is_paid = price is not None and price.input + price.output > 0
        self.estimator = TokenEstimator(settings.api)
        self.reservations = None if price is None else Reservations(price, self.estimator)
        self.rejects_added_limit = False
        self._server = server
        self._price = price
        self._limits = limits
        self._throttle = throttle
        self._allows_unpriced = allows_unpriced
        self._traffic: dict[tuple[str, ...], Traffic] = {}
        listed = None if price is None else price.listed
        self._is_claude = settings.api == "anthropic" or (listed is not None and "claude" in listed.info.id)

    async def admit(self, call: Call, earlier: AdmittedRequest | None) -> AdmittedRequest | None:
        """Wait until a request may be sent. earlier: its last admission, if that response was cut short."""
        limited = await self._limits.rules((self._server, *accounts_of(call)), is_paid=self.is_paid)
        if not limited:
            return None
        profile, budgets = profile_of(call), [one for one in limited if one[1].money]
        sizing = (earlier and earlier.sizing) or self._sizing_of(call, profile, budgets)
        if sizing is None or not budgets:
            return await self._enter(
                call, AdmittedRequest(profile, profile, Charge([one[0] for one in limited])), budgets
            )
        sizing.traffic.waiting += 1
        try:
            await self._gather(sizing.traffic, profile, budgets)
            while True:
                admission = AdmittedRequest(profile, profile, Charge([one[0] for one in limited]), sizing)
                admission.discarded = earlier.discarded if earlier else 0
                try:
                    return await self._enter(call, admission, budgets)
                except BudgetUsedUp:  # others have spent meanwhile, or a silent node holds a part of the budget
                    if call.origin.run:
                        await self._limits.require_active(call.origin)
                    tried = self.estimator.longest_output(admission.profile) // profile.choices
                    if min(tried, sizing.ceiling or tried) > sizing.least and sizing.may_use_rest:
                        sizing.ceiling = int(min(tried, sizing.ceiling or tried) * USABLE_SHARE)
                    elif sizing.cut_at:
                        raise self._limits.cut_short(admission.charge, sizing.cut_at) from None
                    else:
                        raise
        finally:
            sizing.traffic.waiting -= 1

    def release(self, admission: AdmittedRequest | None, tokens: int = 0, money: int = 0) -> None:
        """Release what a request holds, and charge what it has used."""
        if admission is not None:
            self._limits.leave(admission.charge, tokens=tokens, money=money)
            if admission.slot is not None and self.reservations is not None:
                self.reservations.release(admission.slot, admission.risk)

    def _sizing_of(
        self, call: Call, profile: RequestProfile, budgets: Sequence[tuple[str, Rules]]
    ) -> OutputSizing | None:
        """Return the means to fit a request's output limit to its budgets, or None if it must stay as it is."""
        reservations = self.reservations
        if not (budgets and self.is_paid and call.may_lower_output) or profile.is_background or reservations is None:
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
        assert self.reservations is not None, "only a priced request is sized"
        if traffic.gathers_until_s is None:
            is_large = 8 * self.reservations.estimate(profile) > min(self._limits.room(*one).left for one in budgets)
            traffic.gathers_until_s = clock() + GATHER_S * is_large
        if (wait_s := traffic.gathers_until_s - clock()) > 0:
            await asyncio.sleep(wait_s)

    async def _enter(
        self, call: Call, admission: AdmittedRequest, budgets: Sequence[tuple[str, Rules]]
    ) -> AdmittedRequest:
        charge, flow = admission.charge, flow_of(call)
        charge.run = call.origin.run
        charge.tokens, charge.least = self.estimator.rate_tokens(clock(), admission.asked)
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
            self.release(admission)
            raise
        return admission

    async def _wait(self, flow: Flow, admission: AdmittedRequest, budgets: Sequence[tuple[str, Rules]]) -> None:
        """Wait for quota, leaving the endpoint's slot to other callers. budgets: those still to be reserved.

        The flow's turn ends only once the request has a slot again, so at most one of its requests holds unused quota.
        """
        began_s, released = clock(), nullcontext() if self._throttle is None else self._throttle.released(flow)
        async with AsyncExitStack() as turn, released:
            await turn.enter_async_context(self._limits.queues.turn((self._server, flow), admission.charge, WAIT_S))
            while (account := self._reserve(admission, budgets)) is not None:
                assert self.reservations is not None, "only a priced request can lack a slot"
                worst_case = self.reservations.worst_case(admission.asked)
                try:
                    with self._limits.waiting_unbounded(admission.charge, account, worst_case):
                        async with asyncio.timeout(began_s + WAIT_S - clock()):
                            await self.reservations.released()
                except TimeoutError:
                    why = f"the budget of {name_of(account)} allows few concurrent calls of unknown cost; raise it"
                    raise Overloaded(f"no quota within {WAIT_S:g} s: {why}", retry_after_s=10.0) from None
            await self._limits.enter(admission.charge)

    def _reserve(self, admission: AdmittedRequest, budgets: Sequence[tuple[str, Rules]]) -> str | None:
        """Size the budget reservation.

        If the request's cost has no known bound and an account has no free slot for it, return that account instead.
        """
        if not budgets or (self._price is None and self._allows_unpriced):
            return None
        if (reservations := self.reservations) is None:
            raise UnknownPrice
        profile = self._fitted(admission, budgets)
        if (risk := reservations.risk(profile)) != "none" and self.is_paid:
            room = min((self._limits.room(*one) for one in budgets), key=lambda room: room.left)
            if reservations.try_acquire(room.account, risk, profile, room.left):
                admission.slot = room.account
            elif risk == "output" and not self.rejects_added_limit and admission.sizing and admission.sizing.may_add:
                profile, risk = self._fitted(admission, budgets, ADDED_LIMIT), "none"
            else:
                return room.account
        admission.profile, admission.risk, admission.estimate = profile, risk, reservations.estimate(profile)
        admission.charge.money = admission.estimate + reservations.excess(clock(), risk)
        admission.charge.unlowered = admission.charge.money
        if admission.lowered_to is not None:
            unlowered = msgspec.structs.replace(profile, max_output=admission.asked.max_output or ADDED_LIMIT)
            admission.charge.unlowered += reservations.estimate(unlowered) - admission.estimate
            admission.charge.tokens, admission.charge.least = self.estimator.rate_tokens(clock(), profile)
        return None

    def _fitted(
        self, admission: AdmittedRequest, budgets: Sequence[tuple[str, Rules]], added: int = 0
    ) -> RequestProfile:
        """Return a request's profile at the output limit that its budgets allow now. added: for one without a limit."""
        asked, sizing, reservations = admission.asked, admission.sizing, self.reservations
        if sizing is None or reservations is None:
            return asked
        longest = added or self.estimator.longest_output(asked) // asked.choices
        is_small = reservations.estimate(asked) * SHARES <= min(self._limits.free_budget(*one) for one in budgets)
        if is_small and not added and sizing.ceiling is None:
            return asked
        rooms = [self._limits.room(*one) for one in budgets]
        tokens = sizing.limit(rooms, longest, reservations.excess(clock(), reservations.risk(asked)))
        return msgspec.structs.replace(asked, max_output=tokens) if added or tokens < longest else asked


async def _briefly(waiting: Awaitable[None]) -> None:
    """Wait long enough to lease quota that the mesh has left, but not for more to accrue."""
    try:
        await asyncio.wait_for(waiting, LEASE_WAIT_S)
    except TimeoutError:
        raise Overloaded("this model's rate limit is reached", retry_after_s=10.0) from None
