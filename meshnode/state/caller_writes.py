"""Lets a program, a tool or a handler see what its caller wrote before the call.

The request carries the log index of the caller's last write. A copy that has applied it, as most have, causes no delay.
The called node then counts that write as its own, so that the calls that it makes see it too.
"""

from __future__ import annotations

from contextlib import suppress

from meshnode.core.logs import get_logger
from meshnode.errors import NoLeader
from meshnode.mesh import State

log = get_logger("meshnode.state")

#: How long a call waits for its caller's writes, which may never arrive during a partition.
REACH_S = 2.0
#: The key of that log index in the context of a handler's call.
AFTER = "meshnode-after"


class CallerWrites:
    """Waits for callers' writes to arrive in one copy of the state."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._stalled_at = -1  # the copy's index when a wait last timed out

    def accept(self, index: int) -> bool:
        """Adopt the writes up to `index` if possible, and return whether the call can start without `wait`."""
        state = self._state
        # A client that has never used the state gets all of it with its first read.
        if index <= state.machine.index or not state.freshness.is_following:
            state.written_index = max(state.written_index, index)
            return True
        return state.machine.index == self._stalled_at  # nothing waits for a copy that has stood still since a timeout

    async def wait(self, index: int, timeout_s: float = REACH_S) -> None:
        """Wait until the copy has the writes up to `index`, or else log a warning."""
        if self.accept(index):
            return
        with suppress(NoLeader):
            await self._state.reach(index, min(timeout_s, REACH_S))
        if not self.accept(index):
            self._stalled_at = self._state.machine.index
            log.warning(
                "calls run without their callers' latest writes until this node has caught up",
                reason=self._state.freshness.outage or "its copy of the shared state lags",
            )
