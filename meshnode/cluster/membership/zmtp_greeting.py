"""Which security a ZeroMQ socket wants, asked without any key: it is the first thing that both sides tell.

    signature 10 bytes, version 2, mechanism 20 ("NULL", "CURVE"), as-server 1, filler 31     (ZMTP 3.1, RFC 37)

A node whose mesh has a key answers no datagram of a stranger. By this one can tell it from no node at all.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

_SIGNATURE = b"\xff" + bytes(8) + b"\x7f"
_GREETING_BYTES = 64
_PATIENCE_S = 0.5


async def mechanism_at(host: str, port: int) -> str:
    """ "NULL", "CURVE"; empty if no such socket answers there."""
    with suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
        async with asyncio.timeout(_PATIENCE_S):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                # Not what we want: a socket that wants another mechanism hangs up before it has told.
                writer.write(_SIGNATURE + b"\x03\x00")
                greeting = await reader.readexactly(_GREETING_BYTES)
            finally:
                writer.close()
            if greeting[0] == _SIGNATURE[0] and greeting[9] == _SIGNATURE[9]:
                return greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
    return ""
