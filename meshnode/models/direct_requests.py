"""Meters model requests that a program sends itself, with its own endpoint and key.

The program's process asks its node before each request, and reports the usage afterwards. In between, the request is
in flight in the same middleware as the gateway's, so limits, budgets and spend records treat both alike.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, NoLeader
from meshnode.models.json_bodies import encode
from meshnode.models.limits.accounts import accounts_of
from meshnode.models.limits.middleware import SenderDied, with_limits
from meshnode.models.limits.price_list import find_listed
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.run_budget import with_payer
from meshnode.models.limits.service import LimitService
from meshnode.models.limits.spend_records import SpendRecords
from meshnode.models.node_services import UNPRICED, Admission, DirectRequest, Settlement, uncovered_error
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.upstream_errors import error_of
from meshnode.models.responses.verdicts import VERDICT, Verdict
from meshnode.models.task_tracking import tracked
from meshnode.programs.tasks.abandoned import abandoned_runs
from meshnode.programs.tasks.costs import task_costs

MAX_MODELS = 256
_STOPPED = "the node stopped before it had checked the response; send the request again"


class _DirectCall(Call, frozen=True, kw_only=True, dict=True):
    """The description of a direct request. is_adjustable: see `DirectRequest.may_lower_output`."""

    is_adjustable: bool

    @property
    def may_lower_output(self) -> bool:
        """Whether its output limit may be lowered to fit a budget."""
        return self.is_adjustable


class _InFlight:
    """A direct request. admitted: resolves at its next send, with the output limit to use and the future of its end."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self.was_sent = False
        self.admitted: asyncio.Future[tuple[int | None, asyncio.Future[Settlement]]] = asyncio.Future()


_in_flight: ContextVar[_InFlight] = ContextVar("direct request")


async def _await_caller(call: Call) -> Answer:
    """Stand in for the provider: let the caller send its request, and respond with what it reports."""
    request, ended = _in_flight.get(), asyncio.Future[Settlement]()
    request.admitted.set_result((None if call.body is request.call.body else profile_of(call).max_output, ended))
    settlement = await ended
    if settlement.ending == "lost":
        raise SenderDied
    if settlement.usage is not None:
        reason = "length" if settlement.ending == "at limit" else "stop"
        return Answer(200, encode({"finish_reason": reason}), usage=settlement.usage)
    body = encode({"error": {"message": settlement.error}}) if settlement.ending == "refused" else b""
    return Answer(400, body, headers={VERDICT: Verdict.INVALID})


class DirectRequests:
    """A node's accounting of direct requests. on_used_up: gets the run and the reason when a budget rejects one."""

    def __init__(self, limits: LimitService, spending: SpendRecords, node_id: str) -> None:
        self.on_used_up: Callable[[str, str], Awaitable[None]] | None = None
        self._node_id = node_id
        self._limits = limits
        self._spending = spending
        self._backends: dict[tuple[str, str | None], Backend] = {}
        self._tasks: set[asyncio.Task[Answer]] = set()

    async def admit(self, request: DirectRequest) -> Admission:
        """Wait until the request's limits have room. The caller must then settle it.

        Raises BudgetUsedUp, InvalidInput, NoLeader or Overloaded.
        """
        fields, backend = (
            msgspec.structs.asdict(with_payer(request.call, self._node_id)),
            await self._backend_for(request),
        )
        state = _InFlight(call := _DirectCall(**fields, is_adjustable=request.may_lower_output))
        if call.origin.run:
            await self._limits.catch_up(call.origin.run)
        if request.why_unmetered and await self._has_budget(call):
            raise InvalidInput(request.why_unmetered)
        task = asyncio.create_task(self._tracked(backend, call, state))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        admission = await self._next_send(task, state)
        assert admission is not None, "a request is either sent or refused"
        return admission

    async def _has_budget(self, call: Call) -> bool:
        if call.origin.has_budget or call.origin.inner_has_budget:
            return True
        try:
            limited = await self._limits.rules(accounts_of(call), is_paid=True)
        except NoLeader:
            return self._limits.may_limit(accounts_of(call))
        return any(rules.money for _, rules in limited)

    async def _next_send(self, task: asyncio.Task[Answer], state: _InFlight) -> Admission | None:
        """Wait until a request may be sent, or until its last response has been accounted for."""
        origin, admitted = state.call.origin, state.admitted

        async def wait() -> None:
            events: list[asyncio.Future[Any]] = [task, admitted]
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)

        async def settle(settlement: Settlement) -> Admission | None:
            if (ended := admitted.result()[1]).done():
                raise Closed(_STOPPED)
            state.admitted = asyncio.Future()
            ended.set_result(settlement)
            return await self._next_send(task, state)

        try:
            if origin.mark and not state.was_sent:
                await abandoned_runs.guard(origin.mark, wait)
            else:
                await wait()
        except BaseException:
            if admitted.done():
                admitted.result()[1].set_result(Settlement())
            else:
                task.cancel()
            raise
        if admitted.done():
            state.was_sent = True
            return Admission(settle, admitted.result()[0])
        if state.was_sent and task.cancelled():
            raise Closed(_STOPPED)
        if task.result().status != 402:
            return None
        refusal = error_of(task.result().body or b"")
        if refusal.get("reason") == BudgetUsedUp.code:
            error = BudgetUsedUp(refusal["message"], run_id=refusal.get("run_id", ""))
            is_inner = error.run_id == origin.inner_run != ""  # the script has set that budget, and handles it
            if self.on_used_up is not None and not is_inner:
                await self.on_used_up(origin.run, str(error))
            raise error
        raise InvalidInput(refusal["message"])

    async def aclose(self) -> None:
        """Give up on the requests in flight."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _tracked(self, backend: Backend, call: Call, state: _InFlight) -> Answer:
        return await tracked(call, self._meter(backend, call, state))

    async def _meter(self, backend: Backend, call: Call, state: _InFlight) -> Answer:
        _in_flight.set(state)
        try:
            answer = await backend(call)
        except NoLeader:
            if call.origin.has_budget or self._limits.may_limit(accounts_of(call)):
                raise
            # A program with a model of its own must not depend on a leader, unless it is known to have a limit.
            answer = await _await_caller(call)
            if answer.usage is not None:
                self._spending.record(call.model, call.origin, answer.usage, None)
        if call.origin.mark and answer.usage is not None and answer.usage.money is not None:
            task_costs.add(call.origin.mark, call.model, answer.usage.money)
        return answer

    async def _backend_for(self, request: DirectRequest) -> Backend:
        key = name, base = request.call.model, request.base
        if key not in self._backends:
            await asyncio.to_thread(find_listed, name, base)  # loading the price list would stall the loop
        if key not in self._backends:
            if len(self._backends) >= MAX_MODELS:
                del self._backends[next(iter(self._backends))]
            settings = ModelSettings(base=base, api="anthropic" if name.startswith("anthropic/") else "openai")
            self._backends[key] = with_limits(
                _await_caller,
                name,
                settings,
                self._limits,
                self._spending,
                unpriced=str(uncovered_error(f"{name}: {UNPRICED}")),
            )
        return self._backends[key]
