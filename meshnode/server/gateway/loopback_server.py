"""A private loopback gateway for nodes without an HTTP server, such as those from `meshnode.connect`."""

from __future__ import annotations

import secrets
import socket

from starlette.types import Receive, Scope, Send

from meshnode.models.gateway_address import GatewayAddress
from meshnode.server.access_control import AccessControl
from meshnode.server.gateway.app import ModelGateway, Models
from meshnode.server.http_server import HttpServer


def loopback_gateway(models: Models, listener: socket.socket) -> tuple[HttpServer, GatewayAddress]:
    """Return a gateway server, to be started on the node's loop, and its address.

    listener: a socket bound to loopback. Connections queue on it until the server starts.
    """
    key = f"sk-mesh-{secrets.token_urlsafe(32)}"
    gateway = ModelGateway(models, key)

    async def nothing_else(scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        await gateway.refuse(scope, send, "unknown_command", "this server only provides the model API under /v1")

    listener.listen()
    server = HttpServer(AccessControl(nothing_else, token=secrets.token_urlsafe(32), gateway=gateway), listener)
    return server, GatewayAddress.at(server.address, key)
