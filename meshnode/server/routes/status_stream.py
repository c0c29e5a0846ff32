"""GET /events: live mesh status as server-sent events (WHATWG HTML, section 9.2).

Each event is a JSON object of sections: all of them at first, then only changed ones. Events are sent at most every
PAUSE_S and no faster than the client reads; changes in between are coalesced. An idle stream gets a keepalive comment
every BEAT_S. `?node=ID` includes that node's status report even in a large mesh.
"""

from __future__ import annotations

import asyncio

from starlette.datastructures import QueryParams
from starlette.types import Receive, Scope, Send

from meshnode.core.sse import data_event
from meshnode.server.status.mesh_status import LiveMeshStatus

PAUSE_S = 0.03
BEAT_S = 10.0
RETRY_MS = 1000


class EventsEndpoint:
    """The route's ASGI app."""

    def __init__(self, mesh_status: LiveMeshStatus) -> None:
        self._mesh_status = mesh_status

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Stream changes until the client disconnects."""
        headers = [(b"content-type", b"text/event-stream"), (b"x-accel-buffering", b"no")]
        node_id = QueryParams(scope["query_string"]).get("node")
        viewer = self._mesh_status.join(node_id) if scope["method"] == "GET" else None
        if viewer is None:
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": b""})
            return

        async def stream() -> None:
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await _write(send, b"retry: %d\n\n" % RETRY_MS)
            while True:
                if await viewer.changed(BEAT_S):
                    await _write(send, data_event(viewer.take()))
                    await asyncio.sleep(PAUSE_S)
                else:
                    await _write(send, b":\n\n")

        async def disconnected() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass

        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(stream(), name="events"), loop.create_task(disconnected(), name="events-gone")]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._mesh_status.leave(viewer)


async def _write(send: Send, body: bytes) -> None:
    await send({"type": "http.response.body", "body": body, "more_body": True})
