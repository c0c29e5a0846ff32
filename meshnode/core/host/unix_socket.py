"""A door for a node's worker processes: a Unix socket in a directory that only this user can enter.

What is said there is the business of whoever opens one. Both ways it goes in frames: their length in 4 bytes,
big-endian, then so many bytes.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeAlias

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.socket_directories import door_directory

LENGTH = 4

#: Speaks with one worker until that hangs up; what it raises for a worker that went, or talks nonsense, ends the line.
Talk: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def framed(text: bytes) -> bytes:
    """A frame as it travels."""
    return len(text).to_bytes(LENGTH, "big") + text


async def read_frame(reader: asyncio.StreamReader, most: int) -> bytes:
    """The next frame. Raises IncompleteReadError at the end, ConnectionError for one of more than `most` bytes."""
    length = int.from_bytes(await reader.readexactly(LENGTH), "big")
    if length > most:
        raise ConnectionAbortedError("nobody says that much")
    return await reader.readexactly(length)


class LocalDoor:
    """Open from `open` to `close`. path: of the socket."""

    def __init__(self, talk: Talk) -> None:
        self._talk = talk
        self._directory = door_directory()
        self.path = str(Path(self._directory) / "door")
        self._server: asyncio.Server | None = None
        self._lines: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def open(self) -> None:
        """Listen."""
        self._server = await asyncio.start_unix_server(self._serve, self.path)
        os.chmod(self.path, 0o600)

    async def close(self) -> None:
        """Hang up."""
        if self._server is not None:
            self._server.close()
            for writer in self._lines.values():
                writer.transport.abort()
            # Not cancelled: asyncio's streams tell the loop of a cancelled line as of an error.
            await asyncio.gather(*self._lines)
            await self._server.wait_closed()
        shutil.rmtree(self._directory, ignore_errors=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = asyncio.current_task()
        assert line is not None
        self._lines[line] = writer
        try:
            await self._talk(reader, writer)
        except (asyncio.IncompleteReadError, ConnectionError, *UNDECODABLE):
            pass  # the worker went, or user code spoke to its own worker's door: only its own words are spoilt
        finally:
            del self._lines[line]
            writer.close()
