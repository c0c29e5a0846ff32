"""Ends the streams and waits that depend on a node, once that node is offline."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Protocol
from weakref import WeakSet

from meshnode.errors import Closed


class Closable(Protocol):
    """A stream, or anything else that ends with a lifetime."""

    def close(self) -> None:
        """End it. Idempotent."""


class Lifetime:
    """The time until `close`, which closes everything attached and interrupts every guarded block."""

    def __init__(self) -> None:
        self.is_closed = False
        self._attached: WeakSet[Closable] = WeakSet()
        self._guarded: set[asyncio.Timeout] = set()

    def check(self) -> None:
        """Raise Closed if the lifetime has ended."""
        if self.is_closed:
            raise Closed("this node has stopped or is leaving; use another node") from None

    def attach[C: Closable](self, resource: C) -> C:
        """Close a resource at the end, unless it is garbage-collected first, and return it. Raises Closed."""
        self.check()
        self._attached.add(resource)
        return resource

    def child(self) -> Lifetime:
        """Return a lifetime that ends with this one at the latest. Raises Closed."""
        return self.attach(Lifetime())

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Cancel the block at the end, and raise Closed from it. A generator must not yield inside the block."""
        self.check()
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._guarded.add(scope)
                yield
        except TimeoutError:
            if scope.expired():
                self.check()
            raise
        finally:
            self._guarded.discard(scope)

    async def guard_each[T](self, items: AsyncGenerator[T]) -> AsyncIterator[T]:
        """Yield a generator's items, and guard the wait for each."""
        async with aclosing(items):
            while True:
                try:
                    async with self.guard():
                        item = await anext(items)
                except StopAsyncIteration:
                    return
                yield item

    async def wait_closed(self) -> None:
        """Wait for the end."""
        with suppress(Closed):
            async with self.guard():
                await asyncio.Future()

    def close(self) -> None:
        """End the lifetime. Idempotent."""
        self.is_closed = True
        while self._guarded:
            self._guarded.pop().reschedule(0)
        while self._attached:
            self._attached.pop().close()
