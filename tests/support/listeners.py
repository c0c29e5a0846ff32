"""Closes an asyncio server without leaking a connection that it has just accepted."""

from __future__ import annotations

import asyncio

#: The iterations of the event loop between accepting a connection and the first line of its handler.
HANDOVER_ITERATIONS = 3


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server once each accepted connection has reached its handler.

    After `Server.close` alone, asyncio abandons such a connection. The garbage collector's ResourceWarning then fails
    whichever test is running.
    """
    try:
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        for _ in range(HANDOVER_ITERATIONS):
            await asyncio.sleep(0)
    finally:
        server.close()
