"""Runs uvicorn on an existing event loop, without its signal handlers, access log and polling."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

import uvicorn
from starlette.types import ASGIApp

from meshnode.core.addresses import join_address


class Acceptor(Protocol):
    """Accepts connections in place of the event loop's own server."""

    def serve(self, listener: socket.socket, factory: Callable[[], Any], tls: ssl.SSLContext | None) -> None:
        """Start connecting clients to protocols from `factory`."""
        ...

    async def close(self) -> None:
        """Stop accepting, and wait until every accepted connection has its protocol or is closed."""
        ...


class AsgiServer:
    """Serves an ASGI app on a listening socket. `address` is the bound "host:port".

    close_timeout_s: the grace period for requests in flight at `close`. options: passed to `uvicorn.Config`.
    """

    def __init__(
        self,
        app: ASGIApp,
        listener: socket.socket,
        *,
        close_timeout_s: float,
        tls: ssl.SSLContext | None = None,
        acceptor: Acceptor | None = None,
        **options: Any,
    ) -> None:
        host, port = listener.getsockname()[:2]
        self.address = join_address(host, port)
        self._listener = listener
        config = uvicorn.Config(app, ws="none", lifespan="off", log_config=None, access_log=False, **options)
        config.load()
        config.ssl = tls
        self._server = _EventDrivenServer(config, close_timeout_s, acceptor)
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start accepting connections."""
        self._task = asyncio.get_running_loop().create_task(self._server.serve([self._listener]), name="http")
        ready = asyncio.ensure_future(self._server.ready.wait())
        await asyncio.wait([self._task, ready], return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        if self._task.done():
            await self._task

    async def close(self) -> None:
        """Stop accepting connections, and cancel requests that outlast the grace period. Idempotent."""
        self._server.exit_requested.set()
        if self._task is None:
            self._listener.close()
            return
        # Shielded so that a cancelled close leaves no connections open.
        await asyncio.shield(self._task)


class _EventDrivenServer(uvicorn.Server):
    """Waits on events where uvicorn polls ten times a second, which would wake an idle node."""

    def __init__(self, config: uvicorn.Config, close_timeout_s: float, acceptor: Acceptor | None) -> None:
        super().__init__(config)
        self._acceptor = acceptor
        self._close_timeout_s = close_timeout_s
        self.exit_requested = asyncio.Event()
        self.ready = asyncio.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets if self._acceptor is None else [])
        if self._acceptor is not None and sockets:
            protocol: Any = self.config.http_protocol_class
            factory = partial(protocol, config=self.config, server_state=self.server_state, app_state={})
            self._acceptor.serve(sockets[0], factory, self.config.ssl)

    async def main_loop(self) -> None:
        self.config.date_header = False  # uvicorn refreshes it while polling, so it would go stale
        await self.on_tick(0)  # sets the default headers
        self.ready.set()
        await self.exit_requested.wait()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        if self._acceptor is not None:
            await self._acceptor.close()
        for server in self.servers:
            server.close()
        for listener in sockets or ():
            listener.close()
        for connection in list(self.server_state.connections):
            connection.shutdown()
        tasks = set(self.server_state.tasks)
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=self._close_timeout_s)
            for task in late:
                task.cancel()
            if late:
                await asyncio.wait(late)
        # Closed transports notify their protocols in the next loop iteration.
        await asyncio.sleep(0)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signals to the host process; uvicorn would re-raise them and exit with status -15."""
        yield
