"""The routes of the HTTP API: one module for each resource, with its handlers and their `ROUTES` table."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import Send

from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.server.node_protocol import ServedNode

log = get_logger("meshnode.http")


class Download(StreamingResponse):
    """A response that stays incomplete if its content fails, so that the server ends the connection."""

    async def stream_response(self, send: Send) -> None:
        """Send the content, and log its error instead of raising it."""
        try:
            await super().stream_response(send)
        except MeshError as error:
            log.warning("a download broke off", error=str(error))


def node_of(request: Request) -> ServedNode:
    """Return the node that serves a request."""
    node: ServedNode = request.app.state.node
    return node
