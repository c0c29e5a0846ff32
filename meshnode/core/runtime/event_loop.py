"""Runs a coroutine on the fastest available event loop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

LOOKUP_THREADS = 4  # apart from the default executor, which a slow name server must not fill


def new_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop, using uvloop if it is installed (not on Windows)."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop = uvloop.new_event_loop()
    # uvloop's own lookup starts libuv's thread pool. A forked child then crashes at exit, as it joins those threads.
    vars(loop)["getaddrinfo"] = partial(_getaddrinfo, ThreadPoolExecutor(LOOKUP_THREADS, "meshnode lookup"))
    return loop


async def _getaddrinfo(
    threads: ThreadPoolExecutor, host: str | None, port: int | str | None, *, flags: int = 0, **hints: int
) -> list[Any]:
    try:
        return socket.getaddrinfo(host, port, flags=flags | socket.AI_NUMERICHOST, **hints)
    except socket.gaierror:
        return await asyncio.wrap_future(threads.submit(socket.getaddrinfo, host, port, flags=flags, **hints))


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine like `asyncio.run`, on such a loop."""
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(work)
