"""The node's HTTP server."""

from __future__ import annotations

import socket

from starlette.types import ASGIApp

from meshnode.core.runtime.asgi_server import AsgiServer
from meshnode.server.http_protocol import Connection
from meshnode.server.on_demand import listen

MAX_CONNECTIONS = 1024
CLOSE_TIMEOUT_S = 1

__all__ = ["HttpServer", "listen"]


class HttpServer(AsgiServer):
    """Serves an app with the node's HTTP protocol and connection limit."""

    def __init__(self, app: ASGIApp, listener: socket.socket) -> None:
        super().__init__(
            app,
            listener,
            close_timeout_s=CLOSE_TIMEOUT_S,
            http=Connection,
            log_level="error",  # log crashes, but not every malformed request
            proxy_headers=False,
            server_header=False,
            limit_concurrency=MAX_CONNECTIONS,
        )
