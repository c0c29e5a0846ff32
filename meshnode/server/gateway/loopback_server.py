"""A private loopback gateway for nodes without an HTTP server, such as those from `meshnode.connect`."""

from __future__ import annotations

import secrets
import socket

from starlette.types import Receive, Scope, Send

from meshnode.models.gateway_address import Reach
from meshnode.server.access_control import Guard
from meshnode.server.gateway.app import Door, Models
from meshnode.server.http_server import HttpServer


def private_door(models: Models, listener: socket.socket) -> tuple[HttpServer, Reach]:
    """Return a gateway server, to be started on the node's loop, and its address.

    listener: a socket bound to loopback. Connections queue on it until the server starts.
    """
    key = f"sk-mesh-{secrets.token_urlsafe(32)}"
    door = Door(models, key)

    async def nothing_else(scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        await door.refuse(scope, send, "unknown_command", "this server only provides the model API under /v1")

    listener.listen()
    server = HttpServer(Guard(nothing_else, token=secrets.token_urlsafe(32), door=door), listener)
    return server, Reach.at(server.address, key)
