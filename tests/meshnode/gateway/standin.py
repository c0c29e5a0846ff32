"""A scriptable fake of the model service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from meshnode.errors import UnknownMethod
from meshnode.models.request_types import Answer, Call


class StandIn:
    """Handles each request with `answer` and records it in `calls`."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.answer: Callable[[Call], Awaitable[Answer]] = self.greet
        self.asked = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def ask(self, call: Call) -> Answer:
        self.calls.append(call)
        self.asked.set()
        if call.model != "small":
            raise UnknownMethod(f"no node offers a model {call.model!r}; available: small")
        return await self.answer(call)

    def offers(self) -> list[tuple[str, Any]]:
        return [("bb", SimpleNamespace(model="small")), ("aa", SimpleNamespace(model="small"))]

    async def greet(self, call: Call) -> Answer:
        return Answer(
            200, b'{"said":"hello"}', headers={"x-request-id": "7", "set-cookie": "a=b"}, endpoint="a ü\n/small"
        )

    async def hang(self, call: Call) -> Answer:
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()
        raise AssertionError


class Pieces:
    """A stream of these pieces; an exception among them is raised, None waits for ever."""

    def __init__(self, *pieces: bytes | Exception | None) -> None:
        self.pieces = list(pieces)
        self.closed = asyncio.Event()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if not self.pieces:
            raise StopAsyncIteration
        piece = self.pieces.pop(0)
        if piece is None:
            await asyncio.Event().wait()
        if isinstance(piece, Exception):
            raise piece
        assert piece is not None
        return piece

    async def aclose(self) -> None:
        self.closed.set()
