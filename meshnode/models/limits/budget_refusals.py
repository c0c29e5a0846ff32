"""Remembers which budget rejected a run's request, so that the paused run can resume once that budget has room."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ClassVar

import msgspec

from channels.transport import ChannelName
from consensus.machines.ledger import Per
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.mesh import Mesh, Request

MAX_RUNS = 1024
REQUEST_TIMEOUT_S = 2.0


class BudgetRoom(msgspec.Struct, frozen=True):
    """The state of a budget: its period, its limit and what is left of it, in nanodollars."""

    period: int
    limit: int
    left: int


class BudgetRefusal(msgspec.Struct, frozen=True):
    """A budget that could not cover a request. need: the request's reservation. room: its state at that time."""

    account: str
    need: int
    room: BudgetRoom | None


class TakeBudgetRefusal(Request[tuple[str, int] | None], array_like=True, frozen=True):
    """Request for the account that last rejected a run on a node, and the amount needed. The node then forgets it."""

    command: ClassVar[str] = "mesh.models.budget.refusal"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = tuple[str, int] | None

    run_id: str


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
        self._by_run: dict[str, tuple[str, int]] = {}
        mesh.serve(TakeBudgetRefusal, lambda request, _: self._by_run.pop(request.run_id, None))
        mesh.serve(GetBudgetRoom, lambda request, _: self._room(request.account))

    def add(self, run_id: str, account: str, need: int) -> None:
        """Record that an account's budget rejected a run's request."""
        if run_id:
            self._by_run[run_id] = account, need
        if len(self._by_run) > MAX_RUNS:
            del self._by_run[next(iter(self._by_run))]

    async def _room(self, account: str) -> BudgetRoom | None:
        machine = self._mesh.state.machine
        if (known := machine.ledger.get(account)) is None or not (rules := known.rules).money:
            return None
        number = await self._period(account, rules.per)
        period = known.periods.get(number)
        return BudgetRoom(number, rules.money, rules.money - (0 if period is None else period.settled(machine.log_ms)))


async def take_refusals(mesh: Mesh, run_id: str) -> list[BudgetRefusal]:
    """Collect from all nodes the budgets that rejected a run's requests. Raises MeshError."""
    responses = await request_all(mesh, alive_peers(mesh), TakeBudgetRefusal(run_id), timeout_s=REQUEST_TIMEOUT_S)
    needs: dict[str, int] = {}
    for account, need in filter(None, responses.replies.values()):
        needs[account] = max(need, needs.get(account, 0))
    return [BudgetRefusal(account, need, await _room(mesh, account)) for account, need in needs.items()]


async def has_room(mesh: Mesh, refusal: BudgetRefusal) -> bool:
    """Return whether the budget is gone, or has changed and now covers the rejected request. Raises MeshError."""
    room = await _room(mesh, refusal.account)
    return room is None or (room != refusal.room and room.left >= max(1, refusal.need))


async def _room(mesh: Mesh, account: str) -> BudgetRoom | None:
    return await mesh.request(mesh.me.node_id, GetBudgetRoom(account), timeout_s=REQUEST_TIMEOUT_S)
