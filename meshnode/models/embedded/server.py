"""Runs the embedded model's API (`api`) as a process or on a running event loop."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from meshnode.core.asgi_server import AsgiServer
from meshnode.core.host.ready_file import clear_ready_file, write_ready_file
from meshnode.errors import ConfigError
from meshnode.models.embedded.api import application
from meshnode.models.embedded.rate_limits import Settings, Statistics


class RunningServer(msgspec.Struct, frozen=True):
    """A running server. `base` is the URL for LM_BASE or `api_base`; `statistics` holds live counters."""

    base: str
    statistics: Statistics


@contextlib.asynccontextmanager
async def running(
    settings: Settings | None = None, *, host: str = "127.0.0.1", port: int = 0
) -> AsyncIterator[RunningServer]:
    """Serve on the running loop for the duration of the block. Raises ConfigError if binding fails."""
    app = application(settings)
    with _listen(host, port) as listener:
        server = AsgiServer(app, listener, close_timeout_s=5)
        try:
            await server.start()
            yield RunningServer(f"http://{server.address}/v1", app.state.statistics)
        finally:
            await server.close()


async def serve(host: str, port: int, settings: Settings, on_ready: Callable[[str], object]) -> None:
    """Serve until SIGTERM or SIGINT, calling `on_ready` with "http://HOST:PORT/v1". Port 0 picks a free port.

    Installs signal handlers, so it needs the main thread. Use `running` otherwise.
    """
    loop = asyncio.get_running_loop()
    signaled = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, signaled.set)
    try:
        async with running(settings, host=host, port=port) as server:
            on_ready(server.base)
            await signaled.wait()
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


def run_server(
    host: str = "127.0.0.1",
    port: int = 0,
    settings: Settings | None = None,
    *,
    announce: Callable[[str], object] | None = None,
    ready_file: Path | None = None,
) -> None:
    """Serve in this process until SIGTERM or SIGINT, then finish in-flight responses and return.

    Once listening, pass the base URL to `announce` (default: print it) and atomically write {"base", "pid"} to
    `ready_file`. Raises ConfigError if binding fails.
    """

    def ready(base: str) -> None:
        if ready_file is not None:
            write_ready_file(ready_file, {"base": base, "pid": os.getpid()})
        if announce is not None:
            announce(base)
        else:
            sys.stdout.write(base + "\n")
            sys.stdout.flush()

    if ready_file is not None:
        clear_ready_file(ready_file)
    asyncio.run(serve(host, port, settings or Settings(), ready))


def _listen(host: str, port: int) -> socket.socket:
    with contextlib.ExitStack() as stack:
        try:
            family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            # asyncio only sets TCP_NODELAY with IPPROTO_TCP; without it each response waits 40 ms for an ACK.
            listener = stack.enter_context(socket.socket(family, kind, socket.IPPROTO_TCP))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(address)
            listener.listen(1024)
        except OSError as error:
            raise ConfigError(f"can't listen on {host}:{port}: {error.strerror}; choose another host or port") from None
        stack.pop_all()
    return listener
