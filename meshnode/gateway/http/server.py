"""The node's HTTP server."""

from __future__ import annotations

import errno
import socket
import ssl
from functools import partial

from starlette.types import ASGIApp

from channels import forks
from meshnode.core.addresses import join_address
from meshnode.core.asgi_server import AsgiServer
from meshnode.errors import ConfigError
from meshnode.gateway.http.capacity import capacity
from meshnode.gateway.http.connections import Connections
from meshnode.gateway.http.protocol import HttpServerProtocol

CLOSE_TIMEOUT_S = 1


class HttpServer(AsgiServer):
    """Serves an app with the node's HTTP protocol and connection limit."""

    def __init__(
        self,
        app: ASGIApp,
        listener: socket.socket,
        tls: ssl.SSLContext | None = None,
        *,
        idle_timeout_s: float | None = None,
    ) -> None:
        connections = Connections(capacity().connections, idle_timeout_s)
        super().__init__(
            app,
            listener,
            close_timeout_s=CLOSE_TIMEOUT_S,
            tls=tls,
            acceptor=connections,
            http=partial(HttpServerProtocol, connections),
            log_level="error",  # log crashes, but not every malformed request
            proxy_headers=False,
            server_header=False,
        )


def listen(host: str, port: int) -> socket.socket:
    """Return a bound TCP socket; port 0 picks a free port. Raises ConfigError if binding fails."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # asyncio only sets TCP_NODELAY with IPPROTO_TCP; without it a response can wait 40 ms for an ACK.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(
                f"port {port} (HTTP) on {host} is in use; stop the process using it, or choose another base "
                f"port with --port"
            ) from None
        raise ConfigError(f"can't listen on {join_address(host, port)}: {error.strerror}") from None
    return forks.own_listener(listener)
