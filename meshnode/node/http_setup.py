"""A node's HTTP server: the dashboard, the API routes and the model gateway."""

from __future__ import annotations

import socket

from meshnode.node.addresses import host_of
from meshnode.node.controllers.routes import AdviceRoutes
from meshnode.server.app import build
from meshnode.server.gateway.app import ModelGateway
from meshnode.server.http_server import HttpServer
from meshnode.server.node_protocol import ServedNode


def server_of(node: ServedNode, listener: socket.socket, *, token: str, model_key: str) -> HttpServer:
    """Return the node's HTTP server, not yet started."""
    gateway = ModelGateway(
        node.models,
        model_key,
        is_open=lambda: node.standing != "joining",
        admits=lambda origin: node.models.admits(origin),
    )
    hosts, origins = [host_of(node.config)], node.config.model_origins
    routes = AdviceRoutes(node).routes()
    return HttpServer(
        build(node, token=token, hosts=hosts, gateway=gateway, origins=origins, extra_routes=routes), listener
    )
