"""Runs of programs that go on though nobody waits for them: they were stopped, or ran out of their time.

A thread can't be ended from outside, and what its program asks of models would be paid for, and keep its slot for as
long as a server makes it wait. So what such a run asks ends at once. `unwanted` is that of this process: marks tell its
runs apart, whatever node or pool they belong to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from meshnode.errors import InvalidInput
from meshnode.usage import TASK_CANCELLED

T = TypeVar("T")


class Unwanted:
    """The marks of those runs, until they are over, and what wanted ones ask now."""

    def __init__(self) -> None:
        self._marks: set[str] = set()
        self._asking: dict[str, set[asyncio.Timeout]] = {}

    def add(self, mark: str) -> None:
        """Nobody waits for it any more: end what it asks."""
        self._marks.add(mark)
        for scope in self._asking.pop(mark, ()):
            scope.reschedule(0.0)

    def discard(self, mark: str) -> None:
        """It is over."""
        self._marks.discard(mark)

    async def ask(self, mark: str, ask: Callable[[], Awaitable[T]]) -> T:
        """What `ask` gives a run of this mark. Raises InvalidInput as soon as nobody waits for that run."""
        if mark in self._marks:
            raise self._refusal()
        try:
            async with asyncio.timeout(None) as scope:
                self._asking.setdefault(mark, set()).add(scope)
                try:
                    return await ask()
                finally:
                    if (scopes := self._asking.get(mark)) is not None:
                        scopes.discard(scope)
                        if not scopes:
                            del self._asking[mark]
        except TimeoutError:
            if scope.expired():
                raise self._refusal() from None
            raise

    @staticmethod
    def _refusal() -> InvalidInput:
        # No client tries this again, as it would if the node were closing.
        return InvalidInput(f"{TASK_CANCELLED}: its model requests are cancelled")


unwanted = Unwanted()
