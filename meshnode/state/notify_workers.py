"""Pushes the shared variables to workers whenever they change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from consensus.machines.variables import Change
from meshnode.errors import ConfigError, Unreachable
from meshnode.mesh import State
from meshnode.state.caller_writes import CallerWrites
from meshnode.state.variable_declarations import UNKNOWN_STATE

PUSH_AFTER_S = 0.01


class VariablePusher:
    """Calls `push(read())` immediately and shortly after each change, until `stop`.

    Bursts of writes are coalesced, because programs need only the latest values.
    """

    def __init__(
        self, state: State, read: Callable[[], Mapping[str, Any]], push: Callable[[Mapping[str, Any]], None]
    ) -> None:
        self._state = state
        self._read = read
        self._push = push
        self._loop = asyncio.get_running_loop()
        self._due: asyncio.TimerHandle | None = None
        self._caller_writes = CallerWrites(state)
        self._has_values = False
        self._is_catching_up = not state.freshness.is_synced
        self._stop_listening = state.listen(self._note)
        self._push_now()

    async def prepare(self, after: int = 0, *, is_required: bool) -> None:
        """Push the values that a run must see, including the caller's writes up to log index `after`.

        is_required: raise Unreachable if the values are unknown, so that another node gets the run. Otherwise the run
        starts, and fails only if it reads a variable.
        """
        freshness = self._state.freshness
        if not (freshness.is_synced and self._has_values):
            await freshness.wait()
            if freshness.is_known:
                if not self._has_values:
                    self._has_values = True
                    self._push_now()
            elif is_required:
                raise Unreachable(str(freshness.error()))
        if after or self._is_catching_up:
            await self.reach(after)
            self._is_catching_up = not freshness.is_synced

    async def reach(self, index: int) -> None:
        """Wait a limited time until the values as of `index` are pushed."""
        await self._caller_writes.wait(index)
        if self._due is not None:
            self._push_now()

    def _push_now(self) -> None:
        if self._due is not None:
            self._due.cancel()
        self._due = None
        # Stale values are pushed only once a run has waited for current ones.
        self._has_values = self._has_values or self._state.freshness.is_synced
        try:
            values = self._read() if self._has_values else {UNKNOWN_STATE: str(self._state.freshness.error())}
        except ConfigError as error:  # the mesh stores them elsewhere
            values = {UNKNOWN_STATE: str(error)}
        self._push(values)

    def _note(self, changes: list[Any]) -> None:
        if self._due is None and (not changes or any(isinstance(change, Change) for change in changes)):
            self._due = self._loop.call_later(PUSH_AFTER_S, self._push_now)

    def stop(self) -> None:
        """Stop pushing."""
        self._stop_listening()
        if self._due is not None:
            self._due.cancel()
