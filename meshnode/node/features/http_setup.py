"""A node's HTTP server: the dashboard, the API routes and the model gateway."""

from __future__ import annotations

import hmac
import socket
from contextlib import AsyncExitStack

from consensus.machines.api_keys import ApiKeys
from meshnode.core.config.node import Config
from meshnode.core.node_identity import Identity
from meshnode.core.text.redaction import register_secret
from meshnode.errors import Closed
from meshnode.gateway.api_key import SharedKey, new_key
from meshnode.gateway.app import ModelGateway
from meshnode.gateway.authentication import GatewayKeys
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.gateway.response_owners import ResponseOwners
from meshnode.models.gateway_address import GatewayAddress
from meshnode.node.controllers.routes import ROUTES as ADVICE_ROUTES
from meshnode.node.core.addresses import host_of
from meshnode.server.app import build
from meshnode.server.loopback_gateway import gateway_server
from meshnode.server.node_protocol import ServedNode
from meshnode.server.tls import load_tls


class NodeHttp:
    """The keys, certificate and servers of a node that serves HTTP. Raises ConfigError for an unusable file."""

    def __init__(self, config: Config) -> None:
        self.tls = load_tls(config.tls_cert_file, config.tls_key_file)
        self.shared_key = SharedKey(config.model_key_file)
        self._internal_key = new_key()
        self._worker_listener: socket.socket | None = None
        register_secret(self._internal_key)

    def worker_gateway(self, http: str, stack: AsyncExitStack) -> GatewayAddress:
        """Return the gateway address for worker processes, given the HTTP server's "host:port". Call before `serve`.

        With TLS, workers get a plain loopback port, because their HTTP clients may not trust the certificate.
        """
        if self.tls is not None:
            self._worker_listener = stack.enter_context(listen("127.0.0.1", 0))
            http = f"127.0.0.1:{self._worker_listener.getsockname()[1]}"
        return GatewayAddress.at(http, self._internal_key)

    async def serve(
        self, node: ServedNode, listener: socket.socket, token: str, identity: Identity, stack: AsyncExitStack
    ) -> None:
        """Start the servers, and register their cleanup on `stack`."""
        keys = GatewayKeys(self._internal_key, self.shared_key.current, lambda: _personal_keys(node))
        models = ResponseOwners(node.models, node.mesh)
        app = build(
            node,
            token=token,
            hosts=[host_of(node.config), *node.config.http_hosts],
            gateway=_gateway(node, models, keys),
            origins=node.config.model_origins,
            extra_routes=ADVICE_ROUTES,
            session_key=None if node.config.token_file else hmac.digest(identity.secret, b"sessions", "sha256"),
        )
        servers = [HttpServer(app, listener, None if self.tls is None else self.tls.context)]
        if self._worker_listener is not None:
            servers.append(
                gateway_server(_gateway(node, models, GatewayKeys(self._internal_key)), self._worker_listener)
            )
        for server in servers:
            stack.push_async_callback(server.close)
            await server.start()


def _gateway(node: ServedNode, models: ResponseOwners, keys: GatewayKeys) -> ModelGateway:
    return ModelGateway(
        models,
        keys,
        is_open=lambda: node.phase != "joining",
        admits=lambda origin: node.models.admits(origin),
        catalog=node.models.catalog,
    )


def _personal_keys(node: ServedNode) -> ApiKeys:
    """Return the replicated keys. Raises a retryable error if they are unknown, since a 401 would be final."""
    if node.phase == "joining":
        raise Closed("this node is joining its mesh; retry shortly", retry_after_s=1.0)
    state = node.mesh.state
    if not state.freshness.is_known:
        raise state.freshness.error()
    return state.machine.api_keys
