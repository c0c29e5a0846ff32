"""A private loopback gateway for nodes without an HTTP server, such as those from `meshnode.connect`."""

from __future__ import annotations

import socket

from starlette.types import Receive, Scope, Send

from meshnode.gateway.api_key import new_key
from meshnode.gateway.app import ModelGateway, Models
from meshnode.gateway.authentication import GatewayKeys
from meshnode.gateway.http.server import HttpServer
from meshnode.models.gateway_address import GatewayAddress, job_hook
from meshnode.server.access_control import AccessControl
from meshnode.server.credentials import Credentials


def loopback_gateway(models: Models, listener: socket.socket) -> tuple[HttpServer, GatewayAddress]:
    """Return a gateway server, to be started on the node's loop, and its address.

    listener: a socket bound to loopback. Connections queue on it until the server starts.
    """
    key = new_key()
    server = gateway_server(ModelGateway(models, GatewayKeys(key)), listener)
    address = GatewayAddress.at(server.address, key)
    if (hook := job_hook()) is not None:
        hook.own_gateways.add(address.base)
    return server, address


def gateway_server(gateway: ModelGateway, listener: socket.socket) -> HttpServer:
    """Return a plain HTTP server with only the gateway's routes."""

    async def nothing_else(scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        await gateway.refuse(scope, send, "unknown_command", "this server only provides the model API under /v1")

    listener.listen()
    return HttpServer(AccessControl(nothing_else, Credentials(new_key(), gateway.keys), gateway=gateway), listener)
