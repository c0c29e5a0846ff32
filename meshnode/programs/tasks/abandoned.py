"""Cancels the model requests of runs that timed out or were cancelled.

A thread cannot be killed, and its requests would cost money and hold its slot. One registry serves the whole process;
runs are identified by their marks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from meshnode.errors import InvalidInput
from meshnode.usage import TASK_CANCELLED


class AbandonedRuns:
    """Tracks abandoned runs and the in-flight model requests of active ones."""

    def __init__(self) -> None:
        self._marks: set[str] = set()
        self._in_flight: dict[str, set[asyncio.Timeout]] = {}

    def add(self, mark: str) -> None:
        """Mark a run as abandoned and cancel its requests."""
        self._marks.add(mark)
        for scope in self._in_flight.pop(mark, ()):
            scope.reschedule(0.0)

    def discard(self, mark: str) -> None:
        """Forget a run that has ended."""
        self._marks.discard(mark)

    async def guard[T](self, mark: str, request: Callable[[], Awaitable[T]]) -> T:
        """Await a request for a run. Raises InvalidInput as soon as the run is abandoned."""
        if mark in self._marks:
            raise self._error()
        try:
            async with asyncio.timeout(None) as scope:
                self._in_flight.setdefault(mark, set()).add(scope)
                try:
                    return await request()
                finally:
                    if (scopes := self._in_flight.get(mark)) is not None:
                        scopes.discard(scope)
                        if not scopes:
                            del self._in_flight[mark]
        except TimeoutError:
            if scope.expired():
                raise self._error() from None
            raise

    @staticmethod
    def _error() -> InvalidInput:
        # Clients do not retry InvalidInput, unlike Closed.
        return InvalidInput(f"{TASK_CANCELLED}: its model requests are cancelled")


abandoned_runs = AbandonedRuns()
