"""The base of public watches and subscriptions, and their blocking form."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Self

from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.errors import Closed, MeshTimeout


class Stream[T](AsyncIterator[T]):
    """An asynchronous iterator that ends when it is closed, its `with` block exits, or its node stops."""

    _subject = "this stream"  # for messages

    @abstractmethod
    def close(self) -> None:
        """End the stream, and wake its readers. Idempotent."""

    async def get(self, timeout_s: float | None = None) -> T:
        """Wait for the next item. Raises MeshTimeout, or Closed once the stream has ended."""
        try:
            async with asyncio.timeout(timeout_s):
                return await anext(self)
        except TimeoutError:
            raise MeshTimeout(f"{self._subject} had no update within {timeout_s:g} s") from None
        except StopAsyncIteration:
            raise Closed(f"{self._subject} has ended; open a new one") from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class BlockingStream[T](Iterator[T]):
    """A thread-safe blocking version of a `Stream`. Close it, or use it in a `with` block, to stop buffering."""

    def __init__(self, run: Runner, stream: Stream[T]) -> None:
        self._run = run
        self._stream = stream
        self._is_closed = False

    def get(self, timeout_s: float | None = None) -> T:
        """Wait for the next item. Raises MeshTimeout, or Closed once the stream has ended."""
        return self._run(self._stream.get(timeout_s))

    def close(self) -> None:
        """End the stream, and wake its readers. Idempotent."""
        self._is_closed = True
        with suppress(Closed):
            self._run(call_now(self._stream.close))

    def __next__(self) -> T:
        try:
            return self.get()
        except Closed:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
