"""Cancels an endpoint whose client has disconnected."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send


class Cancellable:
    """An endpoint that is cancelled if the client disconnects before the response."""

    def __init__(self, endpoint: Callable[[Request], Awaitable[Response]]) -> None:
        self._endpoint = endpoint

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the endpoint until it responds or the client disconnects."""
        body_read = asyncio.Event()

        async def receive_and_note() -> Any:
            message = await receive()
            if message["type"] == "http.request" and not message.get("more_body", False):
                body_read.set()
            return message

        async def disconnected() -> None:
            await body_read.wait()
            while (await receive())["type"] != "http.disconnect":
                pass

        loop = asyncio.get_running_loop()
        work = loop.create_task(self._work(Request(scope, receive_and_note)))
        watcher = loop.create_task(disconnected())
        try:
            await asyncio.wait([work, watcher], return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                response = await work
                await response(scope, receive, send)
        finally:
            work.cancel()
            watcher.cancel()
            await asyncio.wait([work, watcher])

    async def _work(self, request: Request) -> Response:
        return await self._endpoint(request)
