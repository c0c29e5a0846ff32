"""The mesh's models for code that waits: notebooks, scripts, and programs in worker processes.

    models.chat("small", "Why is the sky blue?").text
    for text in models.stream("small", "…"): ...
    models.embed("small", ["a", "b"])

Async code gets the same from it: it awaits the first and the last, and iterates over the second with `async for`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeAlias, TypeVar

from meshnode.models import python_api
from meshnode.models.python_api import Messages
from meshnode.models.request_types import Backend

T = TypeVar("T")
#: Runs a coroutine on the loop where the models are, from any thread.
Submit: TypeAlias = Callable[[Coroutine[Any, Any, Any]], "Future[Any]"]
LOOK_UP_S = 0.25  # a thread that waits for a lock can't be interrupted; so often it looks up
_END = object()


class BlockingModels:
    """`ask` runs on the loop that `submit` reaches; safe to use from any thread, and from any other loop."""

    def __init__(self, ask: Backend, submit: Submit) -> None:
        self._ask = ask
        self._submit = submit

    def chat(self, model: str, messages: Messages, **fields: Any) -> Any:
        """Ask a model: a `Said`, or in async code an awaitable of one. See `meshnode.models.python_api.chat`."""
        return self._run(python_api.chat(self._ask, model, messages, **fields))

    def embed(self, model: str, texts: str | Sequence[str], **fields: Any) -> Any:
        """A vector for each text, or an awaitable of them."""
        return self._run(python_api.embed(self._ask, model, texts, **fields))

    def stream(self, model: str, messages: Messages, **fields: Any) -> Any:
        """The answer's text as it comes: an iterator, or in async code an async one."""
        parts = python_api.stream(self._ask, model, messages, **fields)
        return self._async_parts(parts) if _in_a_loop() else self._parts(parts)

    def _run(self, work: Coroutine[Any, Any, T]) -> T | Awaitable[T]:
        future = self._submit(work)
        return asyncio.wrap_future(future) if _in_a_loop() else _result(future)

    def _parts(self, parts: AsyncIterator[str]) -> Iterator[str]:
        try:
            while (part := _result(self._submit(_next(parts)))) is not _END:
                yield part
        finally:
            self._submit(_close(parts))

    async def _async_parts(self, parts: AsyncIterator[str]) -> AsyncIterator[str]:
        try:
            while (part := await asyncio.wrap_future(self._submit(_next(parts)))) is not _END:
                yield part
        finally:
            self._submit(_close(parts))


async def _next(parts: AsyncIterator[str]) -> Any:
    return await anext(parts, _END)


async def _close(parts: AsyncIterator[str]) -> None:
    if (close := getattr(parts, "aclose", None)) is not None:
        await close()


def _in_a_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _result(future: Future[T]) -> T:
    """Wait for it; who is interrupted cancels it."""
    try:
        while True:
            try:
                return future.result(LOOK_UP_S)
            except TimeoutError:
                if future.done():
                    return future.result()
    except BaseException:
        future.cancel()
        raise
