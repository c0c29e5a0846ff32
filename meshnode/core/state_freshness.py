"""Tracks whether a process's copy of the shared state can be trusted.

unknown    empty or incomplete, as after a start: it must not be read as if nothing had been set;
           or part of another history than the leader's
stale      complete as of some earlier time: recovered from the log, copied from a peer, cut off since,
           or inherited by a forked child
current    confirmed by the leader (or Redis) since this process started, and still connected
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from typing import Literal, TypeAlias
from weakref import WeakSet

from meshnode.core.logs import get_logger
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.errors import Closed, NoLeader

log = get_logger("meshnode.state")

Level: TypeAlias = Literal["unknown", "stale", "current"]

GRACE_S = 4.0  # after a start, readers wait this long for the first sync; it covers an election
CATCH_UP_S = 10.0  # and this much longer while a sync is in progress
FORKED = (
    "this process was forked, so its copy of the variables never changes; "
    "connect after the fork, in each worker, with connect(app=app)"
)

_copies: WeakSet[Freshness] = WeakSet()


class Freshness:
    """The freshness of one copy.

    follow(): starts replication, if it is not running yet. outage(): why the copy receives no updates, or None.
    """

    def __init__(self, follow: Callable[[], None], outage: Callable[[], str | None]) -> None:
        self.is_following = False  # replication has started
        self.is_inherited = False  # from the parent process
        self.is_known = False  # stale or current
        self.is_synced = False  # it has been current at least once
        self.unsent_writes = 0  # they have failed because it could not catch up first
        self.divergence: str | None = None  # why the copy must not be served, and what to do
        self.lifetime = Lifetime()  # ends when the copy's owner is offline, so that no update can follow
        self._follow = follow
        self._outage = outage
        self._synced = asyncio.Event()
        self._grace_left_s: Callable[[], float] = lambda: GRACE_S
        self._has_warned = False
        _copies.add(self)

    def start_grace_period(self) -> None:
        """Record that replication has started."""
        self.is_following = True
        clock = asyncio.get_running_loop().time
        deadline = clock() + GRACE_S
        self._grace_left_s = lambda: deadline - clock()

    def mark_known(self) -> None:
        """Record that the copy is complete as of some earlier time."""
        self.is_known = self.divergence is None

    def mark_diverged(self, reason: str) -> None:
        """Record that the copy is not part of the leader's history. It is unknown until `divergence` is cleared."""
        self.divergence = reason
        self.is_known = self.is_synced = False
        self._synced.clear()
        self._grace_left_s = lambda: 0.0

    def mark_inherited(self) -> None:
        """Record that this process is a forked child, in which nothing updates the copy."""
        self.is_inherited = True
        self.is_synced = False
        self._has_warned = False
        self._grace_left_s = lambda: 0.0

    def mark_synced(self) -> None:
        """Record that the copy has every write acknowledged before this process started."""
        if self.divergence is None:
            self.is_known = self.is_synced = True
            self._synced.set()

    @property
    def level(self) -> Level:
        """The freshness level: "unknown", "stale" or "current"; see the module docstring."""
        if not self.is_known:
            return "unknown"
        return "current" if self.is_synced and not self.lifetime.is_closed and self._outage() is None else "stale"

    @property
    def outage(self) -> str | None:
        """Why the copy receives no updates, with the voters that are down. None if it does."""
        return self._outage()

    @property
    def problem(self) -> str | None:
        """A one-line reason why the copy is not current, or None if it is current."""
        if (level := self.level) == "current":
            return None
        if self.is_inherited:
            return FORKED
        if self.divergence is not None:
            return f"this node does not serve shared state: {self.divergence}"
        reason = "it has stopped" if self.lifetime.is_closed else self._outage()
        return f"shared state is {level} on this node: {reason or 'it has not synced since it started'}"

    async def wait(self) -> None:
        """Wait a limited time for the first sync. In an outage that outlasts the grace period, return immediately."""
        if self.is_synced or self.is_inherited:
            return
        self._follow()
        await self._wait_synced(self._grace_left_s())
        if self._outage() is None:
            await self._wait_synced(CATCH_UP_S)

    async def require_known(self) -> None:
        """Wait as `wait` does. Raises NoLeader if the state is unknown, and logs one warning if it is stale."""
        await self.wait()
        if not self.is_known:
            self.lifetime.check()
            raise self.error()
        self.check()

    def check(self) -> None:
        """The non-blocking form of `require_known`. During the grace period it only warns."""
        if self.is_synced:
            return
        if not self.is_known and self._grace_left_s() <= 0:
            raise self.error()
        if not self._has_warned:
            self._has_warned = True
            log.warning("reading stale shared state", reason=self.problem)

    def error(self) -> NoLeader:
        """Build the error for an operation that needs fresher state."""
        advice = "; retry, or see `meshnode status`" if self.divergence is None and not self.is_inherited else ""
        return NoLeader(f"{self.problem}{advice}", retry_after_s=1.0)

    async def _wait_synced(self, timeout_s: float) -> None:
        if timeout_s > 0:
            with contextlib.suppress(TimeoutError, Closed):
                async with self.lifetime.guard(), asyncio.timeout(timeout_s):
                    await self._synced.wait()


def _after_fork() -> None:
    for copy in _copies:
        copy.mark_inherited()


os.register_at_fork(after_in_child=_after_fork)
