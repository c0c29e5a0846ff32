"""A node's workers ask for cached answers here, by a socket of their own (`meshnode.core.host.unix_socket`).

Apart from the pool's socket, for a worker asks in the middle of a run, from any thread, and waits for the answer there.
What a frame holds:

    to the node     MessagePack [key, value, hits]; an empty value asks, any other puts. hits: found by the worker
                    itself since it last said so
    to the worker   the value, for a question only; empty is a miss
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from meshnode.core.host.unix_socket import LocalDoor, framed, read_frame
from meshnode.models.cache import DOOR_VARIABLE, ENTRY_BYTES, KEY_BYTES, WAIT_VARIABLE
from meshnode.models.cache.service import LmCache

FRAME_BYTES = ENTRY_BYTES + KEY_BYTES + 64
SLACK_S = 0.5  # the way through the door, beyond what the mesh may take


class Ask(msgspec.Struct, array_like=True, frozen=True):
    """A question, or a value that was paid for."""

    key: bytes
    value: bytes = b""
    hits: int = 0


encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Ask).decode


class Door:
    """Open from `open` to `close`. `environment`: what tells worker processes of it."""

    def __init__(self, cache: LmCache, *, timeout_s: float) -> None:
        self._cache = cache
        self._timeout_s = timeout_s
        self._door = LocalDoor(self._talk)
        self.open, self.close = self._door.open, self._door.close

    @property
    def environment(self) -> Mapping[str, str]:
        """Variables for the environment of worker processes."""
        return {DOOR_VARIABLE: self._door.path, WAIT_VARIABLE: f"{self._timeout_s + SLACK_S:g}"}

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            ask = _decode(await read_frame(reader, FRAME_BYTES))
            if ask.hits > 0:
                self._cache.count("hits_worker", ask.hits)
            if ask.value:
                self._cache.put(ask.key, ask.value)
            elif len(ask.key) == KEY_BYTES:
                writer.write(framed(await self._cache.get(ask.key) or b""))
                await writer.drain()
