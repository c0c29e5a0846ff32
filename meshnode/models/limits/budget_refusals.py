"""Remembers which budget rejected a run's request, for the run's advice and its automatic resumption."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, NamedTuple

import msgspec

from channels.transport import ChannelName
from consensus.machines.ledger import NANO, Per
from meshnode.core.budget_advice import advised_budget, budget_argument
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.errors import MeshError
from meshnode.mesh import Caller, Mesh, Request
from meshnode.models.limits.user_accounts import COPY_SUFFIX, USER, accounts_of_user

MAX_RUNS = 1024
REQUEST_TIMEOUT_S = 2.0


class BudgetRoom(msgspec.Struct, frozen=True):
    """The state of a budget: its period, its limit and what is left of it, in nanodollars."""

    period: int
    limit: int
    left: int


class BudgetRefusal(msgspec.Struct, frozen=True):
    """A budget that could not cover a request.

    need: the least reservation that is worth another try. room: the budget's state at that time. reservation: the
    largest of the refused requests, with their own output limits.
    """

    account: str
    need: int
    room: BudgetRoom | None
    reservation: int = 0


class _Refused(NamedTuple):
    """One node's part of a `BudgetRefusal`."""

    account: str
    need: int
    reservation: int = 0


class TakeBudgetRefusal(Request[_Refused | None], array_like=True, frozen=True):
    """Request for the last rejection of a run on a node, which then forgets it.

    with_reservation: only 0.9.0 reads it, and would otherwise omit the reservation.
    """

    command: ClassVar[str] = "mesh.models.budget.refusal"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = _Refused | None

    run_id: str
    with_reservation: bool = False


class GetBudgetRoom(Request[BudgetRoom | None], array_like=True, frozen=True):
    """Request for the state of an account's budget; None if it has none."""

    command: ClassVar[str] = "mesh.models.budget.room"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = BudgetRoom | None

    account: str


class BudgetRefusals:
    """The latest rejection of each run on this node. period: returns an account's current ledger period."""

    def __init__(self, mesh: Mesh, period: Callable[[str, Per], Awaitable[int]]) -> None:
        self._mesh = mesh
        self._period = period
        self._by_run: dict[str, _Refused] = {}
        mesh.serve(TakeBudgetRefusal, self._take)
        mesh.serve(GetBudgetRoom, lambda request, _: self._room(request.account))

    def add(self, run_id: str, account: str, need: int, reservation: int = 0) -> None:
        """Record that an account's budget rejected a run's request. See `BudgetRefusal`."""
        earlier = self._by_run.get(run_id)
        if earlier is not None and earlier.account == account:
            reservation = max(reservation, earlier.reservation)
        if run_id:
            self._by_run[run_id] = _Refused(account, need, reservation)
        if len(self._by_run) > MAX_RUNS:
            del self._by_run[next(iter(self._by_run))]

    def _take(self, request: TakeBudgetRefusal, _caller: Caller) -> _Refused | None:
        return self._by_run.pop(request.run_id, None)

    async def _room(self, account: str) -> BudgetRoom | None:
        if account.startswith(USER) and account.endswith(COPY_SUFFIX):
            # Otherwise only a request updates a user's copy of the default, and a paused run sends none.
            await accounts_of_user(self._mesh.state, account.removesuffix(COPY_SUFFIX), is_paid=False)
        machine = self._mesh.state.machine
        if (known := machine.ledger.get(account)) is None or not (rules := known.rules).money:
            return None
        number = await self._period(account, rules.per)
        period = known.periods.get(number)
        return BudgetRoom(number, rules.money, rules.money - (0 if period is None else period.settled(machine.log_ms)))


async def take_refusals(mesh: Mesh, run_id: str) -> list[BudgetRefusal]:
    """Collect from all nodes the budgets that rejected a run's requests. Empty if they are unavailable."""
    request = TakeBudgetRefusal(run_id, with_reservation=True)
    needs: dict[str, int] = {}
    reservations: dict[str, int] = {}
    try:
        responses = await request_all(mesh, alive_peers(mesh), request, timeout_s=REQUEST_TIMEOUT_S)
        for account, need, reservation in filter(None, responses.replies.values()):
            needs[account] = max(need, needs.get(account, 0))
            reservations[account] = max(need, reservation, reservations.get(account, 0))
        return [BudgetRefusal(one, need, await _room(mesh, one), reservations[one]) for one, need in needs.items()]
    except MeshError:
        return []


def advised_limit(limit: int, left: int, reservation: int) -> float:
    """Return `advised_budget`, in dollars, for a budget of the ledger, in nanodollars."""
    return advised_budget(limit / NANO, spent_usd=(limit - left) / NANO, reservation_usd=reservation / NANO)


def limit_command(account: str, budget_usd: float, per: Per) -> str:
    """Return the command, in backticks, that sets the budget of an account which is not a run's."""
    scope, _, name = account.removesuffix(COPY_SUFFIX).partition(" ")
    budget = budget_argument(budget_usd) + ("" if per == "ever" else f"/{per}")
    if scope == "node":  # the command's --node selects the node to contact
        return f'`POST /models/limits {{"node": "{name}", "budget": "{budget}"}}`'
    flag = "" if scope == "model" else f"--{scope} "
    return f"`meshnode models limit {flag}{shlex.quote(name)} --budget {budget}`"


async def has_room(mesh: Mesh, refusal: BudgetRefusal) -> bool:
    """Return whether the budget is gone, or has changed and now covers the rejected request. Raises MeshError."""
    room = await _room(mesh, refusal.account)
    return room is None or (room != refusal.room and room.left >= max(1, refusal.need))


async def _room(mesh: Mesh, account: str) -> BudgetRoom | None:
    return await mesh.request(mesh.me.node_id, GetBudgetRoom(account), timeout_s=REQUEST_TIMEOUT_S)
