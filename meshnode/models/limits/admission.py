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
from meshnode.models.limits.output_sizing import SHARES, USABLE_SHARE, OutputSizing, Traffic
from meshnode.models.limits.prices import Price
from meshnode.models.limits.request_profile import RequestProfile, profile_of
from meshnode.models.limits.reservations import Reservations, Risk
from meshnode.models.limits.service import WAIT_S, LimitService, clock
from meshnode.models.limits.token_estimator import TokenEstimator, longest_possible_output
from meshnode.models.middleware.fair_queue import flow_of
from meshnode.models.middleware.throttle import Throttle
from meshnode.models.request_types import Call
from meshnode.programs.tasks.model_requests import clock_stopped

LEASE_WAIT_S = 1.0
_ESTIMATE_MARGIN = 1.05  # on a long prompt's estimated tokens, for the part that is new
MAX_CALLERS = 256  # whose traffic an endpoint remembers


class UnknownPrice(Exception):
    """A budget applies to a model without a price. The middleware turns this into a response."""


class AdmittedRequest(msgspec.Struct):
    """The resources held by a request under a limit. profile: as it is sent."""

    asked: RequestProfile
    profile: RequestProfile
    charge: Charge
    budgets: Sequence[tuple[str, Rules]] = ()  # those in which it reserves money
    traffic: Traffic | None = None  # that of its caller, if it reserves money
    sizing: OutputSizing | None = None
    risk: Risk = "none"
    estimate: int = 0  # the highest cost that the request itself indicates
    excess: int = 0  # learned from similar requests, and reserved on top of that
    slot: str | None = None  # the account in which it holds a slot for unbounded requests
    unreserved: int = 0  # its part of `Traffic.unreserved` while it is in flight
    sent_s: float = 0.0

    @property
    def lowered_to(self) -> int | None:
        """The output limit that it gets instead of its own, if any."""
        return None if self.profile is self.asked else self.profile.max_output


class AdmissionControl:
    """One endpoint's admissions. server: its account."""

    def __init__(
        self,
        server: str,
        price: Price | None,
        settings: ModelSettings,
        limits: LimitService,
        throttle: Throttle | None,
    ) -> None:
        self.is_paid = price is not None and price.input + price.output > 0
        listed = None if price is None else price.listed
        self.estimator = TokenEstimator(settings.api, longest_possible_output(listed))
        self.reservations = None if price is None else Reservations(price, self.estimator)
        self._server = server
        self._limits = limits
        self._throttle = throttle
        self._traffic: dict[tuple[str, ...], Traffic] = {}
        self._is_claude = settings.api == "anthropic" or (listed is not None and "claude" in listed.info.id)

    async def admit(self, call: Call, sizing: OutputSizing | None) -> AdmittedRequest | None:
        """Wait until a request may be sent. sizing: that of its earlier sends, if there were any."""
        limited = await self._limits.rules((self._server, *accounts_of(call)), is_paid=self.is_paid)
        admission = self._describe(call, limited, sizing) if limited else None
        try:
            if admission is not None and not self._try_enter(call, admission):
                await self._enter(call, admission)
            if call.origin.run:  # an end since the first check has closed its account, which then limits nothing
                await self._limits.require_active(call.origin)
        except BaseException:
            self.release(admission)
            raise
        return admission

    def release(self, admission: AdmittedRequest | None, tokens: int = 0, money: int = 0) -> None:
        """Release what a request holds, and charge what it has used."""
        if admission is None:
            return
        self._limits.leave(admission.charge, tokens=tokens, money=money)
        self._release_slot(admission)
        if admission.traffic is not None:
            admission.traffic.unreserved -= admission.unreserved

    def _describe(self, call: Call, limited: list[tuple[str, Rules]], sizing: OutputSizing | None) -> AdmittedRequest:
        """Return a request with the charge that it has if it is sent unchanged."""
        profile = profile_of(call)
        admission = AdmittedRequest(profile, profile, Charge([account for account, _ in limited]), sizing=sizing)
        admission.charge.run = call.origin.run
        budgets = [one for one in limited if one[1].money]
        if budgets and self.reservations is not None:
            admission.budgets = budgets
            admission.traffic = self._traffic_of((call.origin.run, call.origin.user, call.origin.program))
        elif budgets and not call.is_local:
            raise UnknownPrice
        self._set_charge(admission, profile)
        return admission

    def _traffic_of(self, caller: tuple[str, ...]) -> Traffic:
        traffic = self._traffic.pop(caller, None) or Traffic()
        self._traffic[caller] = traffic
        if len(self._traffic) > MAX_CALLERS:
            del self._traffic[next(iter(self._traffic))]
        return traffic

    def _set_charge(self, admission: AdmittedRequest, profile: RequestProfile) -> None:
        """Set what a request takes from its limits if it is sent with this profile."""
        now_s = clock()
        charge = admission.charge
        admission.profile = profile
        charge.tokens, charge.least = self.estimator.rate_tokens(now_s, profile)
        reservations = self.reservations
        if admission.budgets and reservations is not None:
            admission.risk = reservations.risk(profile)
            admission.estimate = reservations.estimate(profile)
            admission.excess = reservations.excess(now_s, admission.risk)
            charge.money = admission.estimate + admission.excess
            charge.if_lost = reservations.if_lost(profile, admission.estimate) + admission.excess
            if profile is admission.asked:
                charge.unlowered = charge.money

    def _try_enter(self, call: Call, admission: AdmittedRequest) -> bool:
        """Admit a request if it needs neither sizing nor a wait, as most do."""
        if self._limits.queues and self._limits.queues.holds_up((self._server, flow_of(call))):
            return False
        if not self._is_ample(admission) or self._take_slot(admission) is not None:
            return False
        if self._limits.try_enter(admission.charge):
            return True
        self._release_slot(admission)
        return False

    def _is_ample(self, admission: AdmittedRequest) -> bool:
        worst_case = admission.charge.unlowered
        for budget in admission.budgets:
            is_small = worst_case * SHARES <= self._limits.free_budget(*budget)
            if not (is_small or self._limits.room(*budget).is_ample_for(worst_case)):
                return False
        return True

    async def _enter(self, call: Call, admission: AdmittedRequest) -> None:
        """Queue a request, and count it among its caller's traffic."""
        charge = admission.charge
        self._limits.check_size(charge)
        traffic = admission.traffic or Traffic()
        admission.sizing = admission.sizing or self._sizing_of(call, admission)
        worst_case = charge.unlowered
        traffic.waiting += 1
        traffic.unreserved += worst_case
        try:
            with clock_stopped(call.origin.mark), marked_held() if call.may_wait else nullcontext():
                waiting = self._wait(call, admission)
                await (waiting if call.may_wait else _briefly(waiting))
            admission.unreserved = max(0, charge.unlowered - charge.money)
        finally:
            traffic.waiting -= 1
            traffic.unreserved += admission.unreserved - worst_case

    def _sizing_of(self, call: Call, admission: AdmittedRequest) -> OutputSizing | None:
        """Return the means to fit a request's output limit to its budgets, or None if it must stay as it is."""
        profile = admission.asked
        if admission.traffic is None or self.reservations is None or not self.is_paid:
            return None
        if profile.is_background or not (call.may_lower_output and has_output_limit_field(call, profile)):
            return None
        return OutputSizing(
            self.reservations,
            admission.traffic,
            accepted=least_output(call),
            thinking=thinking_tokens(call, is_claude=self._is_claude),
            # An added limit counts against the context window, and a second send repeats the effects of server tools.
            may_share=profile.max_output is not None and not profile.has_hidden_input,
            may_use_rest=bool(call.origin.run) and profile.tier in ("", "flex"),  # other rates may be estimates
        )

    async def _wait(self, call: Call, admission: AdmittedRequest) -> None:
        """Wait for quota, leaving the endpoint's slot to other callers.

        The flow's turn ends only once the request has a slot again, so at most one of its requests holds unused quota.
        """
        flow = flow_of(call)
        until_s = clock() + WAIT_S
        released = nullcontext() if self._throttle is None else self._throttle.released(flow)
        async with AsyncExitStack() as turn, released:
            await turn.enter_async_context(self._limits.queues.turn((self._server, flow), admission.charge, WAIT_S))
            await self._gather(admission)
            while True:
                self._fit(admission)
                full_account = self._take_slot(admission)
                if full_account is not None:
                    await self._wait_for_slot(admission, full_account, until_s)
                    continue
                try:
                    return await self._limits.enter(admission.charge)
                except BudgetUsedUp:  # others have spent meanwhile
                    self._release_slot(admission)
                    if call.origin.run:
                        await self._limits.require_active(call.origin)
                    if not (self._refit_long_prompt(admission) or self._lower_ceiling(admission)):
                        raise

    async def _gather(self, admission: AdmittedRequest) -> None:
        """Hold a large request briefly if it may start a burst, here or on other nodes."""
        sizing = admission.sizing
        if sizing is None or not (sizing.may_share and sizing.traffic.gather_s) or self._is_ample(admission):
            return
        if not all(self._limits.room(*one).running for one in admission.budgets):
            self._limits.show_interest(admission.budgets)
            await asyncio.sleep(sizing.traffic.gather_s)
            sizing.traffic.gather_s = 0.0

    def _fit(self, admission: AdmittedRequest) -> None:
        """Set a request's charge for the size of its prompt and the output limit that its budgets allow now."""
        charge = admission.charge
        sizing = admission.sizing
        if admission.asked.text_tokens is not None:
            admission.asked = msgspec.structs.replace(admission.asked, text_tokens=None)
        self._set_charge(admission, admission.asked)
        if self._is_ample(admission) and (sizing is None or sizing.ceiling is None):
            return
        rooms = self._limits.rooms(charge.accounts)
        if not rooms:
            return
        left = min(room.left for room in rooms)
        self._estimate_prompt(admission, left)
        asked = admission.asked
        if sizing is not None:
            longest = self.estimator.longest_output(asked) // asked.choices
            tokens = sizing.limit(asked, rooms, longest, admission.excess)
            if tokens < longest:
                self._set_charge(admission, msgspec.structs.replace(asked, max_output=tokens))
        if asked.text_tokens is not None:  # it may cost more than it reserves, so no two such requests run together
            charge.money = max(charge.money, left // 2 + 1)

    def _estimate_prompt(self, admission: AdmittedRequest, left: int) -> None:
        """Replace the bound of a long prompt with an estimate, if the bound does not fit into what is left.

        A lower output limit is preferred if the output then still gets half of that.
        """
        reservations = self.reservations
        if reservations is None or admission.traffic is None or admission.charge.money <= left:
            return
        may_lower = admission.sizing is not None and admission.sizing.may_use_rest
        if may_lower and 2 * reservations.visible_cost(admission.asked, 0) <= left:
            return
        admission.asked = admission.asked.with_estimated_text(_ESTIMATE_MARGIN * admission.traffic.tokens_per_byte)
        self._set_charge(admission, admission.asked)

    def _refit_long_prompt(self, admission: AdmittedRequest) -> bool:
        """Size a long prompt again after the ledger has refused it, and return whether it now reserves less."""
        if not admission.asked.has_long_text:
            return False
        refused = admission.charge.money
        self._fit(admission)
        return admission.charge.money < refused

    def _lower_ceiling(self, admission: AdmittedRequest) -> bool:
        """Return whether a request that the ledger has refused can ask for less. Raises BudgetUsedUp after a cut."""
        sizing = admission.sizing
        if sizing is None:
            return False
        tried = self.estimator.longest_output(admission.profile) // admission.profile.choices
        tried = min(tried, sizing.ceiling or tried)
        if tried > sizing.least and sizing.may_use_rest:
            sizing.ceiling = int(tried * USABLE_SHARE)
            return True
        if sizing.cut_at:
            raise self._limits.cut_short(admission.charge, sizing.cut_at) from None
        return False

    def _take_slot(self, admission: AdmittedRequest) -> str | None:
        """Take a slot for a request whose cost has no known bound, or else return the account that has none free."""
        if admission.risk == "none" or self.reservations is None or not self.is_paid:
            return None
        room = min((self._limits.room(*one) for one in admission.budgets), key=lambda room: room.left)
        if not self.reservations.try_acquire(room.account, admission.risk, admission.profile, room.left):
            return room.account
        admission.slot = room.account
        return None

    def _release_slot(self, admission: AdmittedRequest) -> None:
        if admission.slot is not None and self.reservations is not None:
            self.reservations.release(admission.slot, admission.risk)
            admission.slot = None

    async def _wait_for_slot(self, admission: AdmittedRequest, account: str, until_s: float) -> None:
        assert self.reservations is not None, "only a priced request can lack a slot"
        worst_case = self.reservations.worst_case(admission.asked)
        try:
            with self._limits.waiting_unbounded(admission.charge, account, worst_case):
                async with asyncio.timeout(until_s - clock()):
                    await self.reservations.released()
        except TimeoutError:
            why = f"the budget of {name_of(account)} allows few concurrent calls of unknown cost; raise it"
            raise Overloaded(f"no quota within {WAIT_S:g} s: {why}", retry_after_s=10.0) from None


async def _briefly(waiting: Awaitable[None]) -> None:
    """Wait long enough to lease quota that the mesh has left, but not for more to accrue."""
    try:
        await asyncio.wait_for(waiting, LEASE_WAIT_S)
    except TimeoutError:
        raise Overloaded("this model's rate limit is reached", retry_after_s=10.0) from None
