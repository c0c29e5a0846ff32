"""A Unix socket server for a node's workers, in an owner-only directory.

The caller defines the protocol. Each frame is a 4-byte big-endian length followed by the payload.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeAlias

from channels import forks
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.socket_directories import require_socket_directory

LENGTH = 4

#: Serves one worker until it disconnects. Connection and decoding errors close the connection.
ConnectionHandler: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def framed(text: bytes) -> bytes:
    """Prefix a payload with its length."""
    return len(text).to_bytes(LENGTH, "big") + text


async def read_frame(reader: asyncio.StreamReader, max_bytes: int) -> bytes:
    """Read one frame. Raises IncompleteReadError at EOF, and ConnectionError for an oversized frame."""
    length = int.from_bytes(await reader.readexactly(LENGTH), "big")
    if length > max_bytes:
        raise ConnectionAbortedError("frame exceeds the size limit")
    return await reader.readexactly(length)


class UnixSocketServer:
    """A server that listens on the socket at `path` between `open` and `close`."""

    def __init__(self, handler: ConnectionHandler) -> None:
        self._handler = handler
        self._directory = require_socket_directory()
        self.path = str(Path(self._directory) / "sock")
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def open(self) -> None:
        """Start listening on the socket."""
        self._server = await asyncio.start_unix_server(self._serve, self.path)
        forks.claim(self, lambda one: [forks.bound_to(one.path)])
        os.chmod(self.path, 0o600)

    async def close(self) -> None:
        """Close all connections and remove the socket."""
        if self._server is not None:
            self._server.close()
            for writer in self._connections.values():
                writer.transport.abort()
            # Do not cancel the handlers: asyncio would log each cancellation as an error.
            await asyncio.gather(*self._connections)
            await self._server.wait_closed()
        shutil.rmtree(self._directory, ignore_errors=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections[task] = writer
        try:
            await self._handler(reader, writer)
        except (asyncio.IncompleteReadError, ConnectionError, *UNDECODABLE):
            pass  # the worker exited, or user code sent garbage; only this connection is affected
        finally:
            del self._connections[task]
            writer.close()
