"""Polls peers' clocks to keep this node's `BudgetCalendar` current."""

from __future__ import annotations

import asyncio
import math
import time

from channels.rng import chance
from consensus.machines.ledger import Per
from meshnode.core.fan_out import request_all
from meshnode.core.lease_clock import lease_clock
from meshnode.mesh import Mesh
from meshnode.models.limits.budget_calendar import BudgetCalendar, GetTime, period_of

CLOCK_POLL_INTERVAL_S = 60.0  # interval between polls of peers' clocks
CLOCK_POLL_PEERS = 8  # peers per poll
CLOCK_POLL_TIMEOUT_S = 1.0
_YEAR_5138 = 1e11

clock = lease_clock


class MeshCalendar:
    """The budget periods by the mesh's clocks."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._calendar = BudgetCalendar()
        self._clock_task: asyncio.Task[None] | None = None
        self._next_poll_s = -math.inf

    @property
    def is_known(self) -> bool:
        """Whether it has a date yet."""
        return self._calendar.are_known

    def period(self, account: str, per: Per) -> int:
        """Return the account's current ledger period."""
        if per == "ever":
            return self._mesh.state.machine.ledger.period(account, 0)
        if not self._calendar.are_known:
            self._calendar.set(clock(), [time.time()])
        return period_of(self._mesh.state.machine.ledger, account, self._calendar.number(clock(), per))

    async def synced_period(self, account: str, per: Per) -> int:
        """Like `period`, but first poll the clocks if that is due."""
        if per != "ever" and clock() >= self._next_poll_s:
            await self.sync()
        return self.period(account, per)

    async def sync(self) -> None:
        """Update the calendar from peers' clocks."""
        await asyncio.shield(self._start_poll())

    def refresh(self) -> None:
        """Poll the clocks in the background, if the calendar is in use and a poll is due."""
        if self.is_known and clock() >= self._next_poll_s:
            self._start_poll()

    async def aclose(self) -> None:
        """Cancel a poll that is in flight."""
        if self._clock_task is not None:
            self._clock_task.cancel()
            await asyncio.gather(self._clock_task, return_exceptions=True)

    def _start_poll(self) -> asyncio.Task[None]:
        if self._clock_task is None:
            self._clock_task = asyncio.get_running_loop().create_task(self._poll_clocks())
            self._clock_task.add_done_callback(self._on_clocks_polled)
        return self._clock_task

    async def _poll_clocks(self) -> None:
        me = self._mesh.me.node_id
        others = [member.node_id for member in self._mesh.members() if member.state == "alive" and member.node_id != me]
        polled = chance.sample(others, min(CLOCK_POLL_PEERS, len(others)))
        responses = await request_all(self._mesh, polled, GetTime(), timeout_s=CLOCK_POLL_TIMEOUT_S)
        clocks = [one for one in responses.replies.values() if 0 < one < _YEAR_5138]
        if 2 * len(clocks) >= len(polled) or not self._calendar.are_known:
            self._calendar.set(clock(), [time.time(), *clocks])

    def _on_clocks_polled(self, _: object) -> None:
        self._clock_task, self._next_poll_s = None, clock() + CLOCK_POLL_INTERVAL_S
