"""A server that the first connection starts: nobody is refused, nobody waits for ever, and nothing is left open."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable

import pytest

from meshnode.server.on_demand import OnDemand, listen


class Echo:
    """Answers a line with that line."""

    def __init__(self, listener) -> None:
        self._listener = listener
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(await reader.readline())
            writer.close()

        self._server = await asyncio.start_server(answer, sock=self._listener)

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()


class Loads:
    """How often a server was loaded, and in which threads; `broken` ones fail first."""

    def __init__(self, listener, broken: int = 0) -> None:
        self.listener = listener
        self.broken = broken
        self.threads: list[int] = []

    def __call__(self) -> Callable[[], Echo]:
        self.threads.append(threading.get_ident())
        if len(self.threads) <= self.broken:
            raise ImportError("the package is gone")
        return lambda: Echo(self.listener)


async def ask(port: int) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"hello\n")
    try:
        return await reader.read()
    finally:
        writer.close()


async def test_the_first_of_many_loads_it_once_and_all_are_answered() -> None:
    listener = listen("127.0.0.1", 0)
    load = Loads(listener)
    server = OnDemand(listener, load)
    server.open()
    port = listener.getsockname()[1]
    assert load.threads == []
    assert await asyncio.gather(*(ask(port) for _ in range(50))) == [b"hello\n"] * 50
    assert len(load.threads) == 1
    assert load.threads[0] != threading.get_ident()
    await server.close()
    await server.close()
    with pytest.raises(ConnectionRefusedError):
        await ask(port)


async def test_what_can_not_be_loaded_hangs_up_and_is_tried_again_by_the_next() -> None:
    listener = listen("127.0.0.1", 0)
    server = OnDemand(listener, Loads(listener, broken=1))
    server.open()
    port = listener.getsockname()[1]
    with contextlib.suppress(ConnectionResetError):  # how it looks where something was unread
        assert await ask(port) == b""
    assert await ask(port) == b"hello\n"
    await server.close()


async def test_a_server_that_nobody_asked_closes_its_listener() -> None:
    listener = listen("127.0.0.1", 0)
    server = OnDemand(listener, Loads(listener))
    server.open()
    await server.close()
    assert listener.fileno() == -1
