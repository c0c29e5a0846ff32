"""Blocking model API for notebooks, scripts and programs in worker processes.

    models.chat("small", "Why is the sky blue?").text
    for text in models.stream("small", "…"): ...
    models.embed("small", ["a", "b"])

In async code, await `chat` and `embed`, and iterate over `stream` with `async for`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeAlias

from meshnode.models import python_api
from meshnode.models.python_api import Messages
from meshnode.models.request_types import Backend

#: Runs a coroutine on the model service's event loop, from any thread.
Submit: TypeAlias = Callable[[Coroutine[Any, Any, Any]], "Future[Any]"]
POLL_INTERVAL_S = 0.25  # polling interval, because a thread blocked on a lock cannot be interrupted
_END = object()


class BlockingModels:
    """Model client for any thread or event loop. Runs the `ask` backend through `submit`."""

    def __init__(self, ask: Backend, submit: Submit) -> None:
        self._ask = ask
        self._submit = submit

    def chat(self, model: str, messages: Messages, **fields: Any) -> Any:
        """Send a chat request and return a `ChatResponse` (awaitable in async code). See `python_api.chat`."""
        return self._run(python_api.chat(self._ask, model, messages, **fields))

    def embed(self, model: str, texts: str | Sequence[str], **fields: Any) -> Any:
        """Return one embedding per text (awaitable in async code)."""
        return self._run(python_api.embed(self._ask, model, texts, **fields))

    def stream(self, model: str, messages: Messages, **fields: Any) -> Any:
        """Return an iterator over the response text (an async iterator in async code)."""
        parts = python_api.stream(self._ask, model, messages, **fields)
        return self._async_parts(parts) if _in_a_loop() else self._parts(parts)

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T | Awaitable[T]:
        future = self._submit(work)
        return asyncio.wrap_future(future) if _in_a_loop() else wait_for(future)

    def _parts(self, parts: AsyncIterator[str]) -> Iterator[str]:
        try:
            while (part := wait_for(self._submit(_next(parts)))) is not _END:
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


def wait_for[T](future: Future[T]) -> T:
    """Wait for the future, and cancel it if interrupted."""
    try:
        while True:
            try:
                return future.result(POLL_INTERVAL_S)
            except TimeoutError:
                if future.done():
                    return future.result()
    except BaseException:
        future.cancel()
        raise
