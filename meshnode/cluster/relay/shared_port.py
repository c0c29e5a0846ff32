"""Shares a node's base TCP port between protocols, by the first byte of each connection."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from channels.tunnel import readable

FIRST_BYTE_TIMEOUT_S = 3.0
#: Limit on connections that have sent nothing yet. The oldest makes room for a new one.
MAX_SILENT = 256
_BACKLOG = 1024
_ACCEPT_RETRY_S = 0.1


class SharedPort:
    """Accepts on a bound socket, which it owns, and passes each connection on with its input unread.

    `handlers` maps a first byte to the new owner of such connections. Others go to `default`, which closes them.
    """

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self.handlers: dict[bytes, Callable[[socket.socket], None]] = {}
        self.default: Callable[[socket.socket], None] = socket.socket.close
        self._accepting: asyncio.Task[None] | None = None
        self._silent: dict[asyncio.Task[None], socket.socket] = {}

    def open(self) -> None:
        """Start accepting. Raises OSError."""
        self._listener.listen(_BACKLOG)
        self._accepting = asyncio.create_task(self._accept())

    async def close(self) -> None:
        """Stop accepting, and close the connections that were not passed on."""
        tasks = [*self._silent, *filter(None, [self._accepting])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._listener.close()

    async def _accept(self) -> None:
        while True:
            await readable(self._listener)
            try:
                for _ in range(MAX_SILENT // 4):
                    self._add(self._listener.accept()[0])
            except BlockingIOError:
                pass
            except OSError:  # out of descriptors, for example
                await asyncio.sleep(_ACCEPT_RETRY_S)

    def _add(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        task = asyncio.create_task(self._dispatch(connection))
        self._silent[task] = connection
        task.add_done_callback(self._finished)
        if len(self._silent) > MAX_SILENT:
            next(one for one in self._silent if not one.cancelling()).cancel()

    async def _dispatch(self, connection: socket.socket) -> None:
        with suppress(TimeoutError):  # peek anyway: the event loop may have stalled
            async with asyncio.timeout(FIRST_BYTE_TIMEOUT_S):
                await readable(connection)
        self.handlers.get(connection.recv(1, socket.MSG_PEEK), self.default)(connection)

    def _finished(self, task: asyncio.Task[None]) -> None:
        connection = self._silent.pop(task)
        if task.cancelled() or task.exception() is not None:
            connection.close()
