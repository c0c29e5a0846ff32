"""Reads a ZeroMQ socket's security mechanism from its greeting, which requires no key.

    signature 10 bytes, version 2, mechanism 20 ("NULL", "CURVE"), as-server 1, filler 31     (ZMTP 3.1, RFC 37)

A node with a mesh key ignores unauthenticated datagrams. The greeting distinguishes it from an unused address.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

_SIGNATURE = b"\xff" + bytes(8) + b"\x7f"
_GREETING_BYTES = 64
_TIMEOUT_S = 0.5


async def mechanism_at(host: str, port: int) -> str:
    """Return "NULL" or "CURVE", or an empty string if no ZeroMQ socket responds."""
    with suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                # Omit our mechanism: on a mismatch the peer would disconnect before sending its own.
                writer.write(_SIGNATURE + b"\x03\x00")
                greeting = await reader.readexactly(_GREETING_BYTES)
            finally:
                writer.close()
            if greeting[0] == _SIGNATURE[0] and greeting[9] == _SIGNATURE[9]:
                return greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
    return ""
