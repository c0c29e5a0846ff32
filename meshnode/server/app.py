"""The node's HTTP API. Changes need the token, and reads a credential unless `http_read` is open.

`build(node, token=…)` returns an ASGI app, which `http_server` serves on the node's event loop. Handlers never block
the loop. All authorization happens in `access_control`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshnode.core.logs import get_logger
from meshnode.errors import MeshError, OutcomeUnknown, Overloaded
from meshnode.gateway.authentication import GatewayKeys
from meshnode.gateway.http.capacity import RequestLimiter, capacity
from meshnode.server.access_control import AccessControl, GatewayApp
from meshnode.server.credentials import Credentials
from meshnode.server.health import why_not_ready
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import error_response, mesh_error_response
from meshnode.server.routes import (
    api_keys,
    backup,
    dashboard,
    demos,
    deploy,
    detached_runs,
    ecosystems,
    gossip,
    invitations,
    jobs,
    key_rotation,
    limits,
    models,
    programs,
    raft,
    security,
    sign_in,
    sweeps,
    tap,
    variables,
)
from meshnode.server.routes import node as node_routes
from meshnode.server.routes.evaluate import EvaluateEndpoint
from meshnode.server.routes.status_stream import EventsEndpoint
from meshnode.server.staleness import StaleHeader
from meshnode.server.status.mesh_status import LiveMeshStatus

_PROBES = ("/healthz", "/readyz")
_RESOURCES = (
    node_routes,
    api_keys,
    backup,
    demos,
    deploy,
    detached_runs,
    ecosystems,
    gossip,
    invitations,
    jobs,
    sweeps,
    key_rotation,
    limits,
    models,
    programs,
    raft,
    security,
    sign_in,
    tap,
    variables,
)

log = get_logger("meshnode.http")


def build(
    node: ServedNode,
    *,
    token: str,
    hosts: Iterable[str] = (),
    gateway: GatewayApp | None = None,
    origins: Iterable[str] = (),
    extra_routes: Iterable[Route] = (),
    session_key: bytes | None = None,
) -> ASGIApp:
    """Build a node's ASGI app.

    token: required for state-changing requests. hosts: extra allowed host names.
    gateway: the model gateway under /v1. origins: the gateway's CORS origins.
    extra_routes: routes of higher layers, served behind the same access control. session_key: see `Credentials`.
    """
    credentials = Credentials(token, GatewayKeys() if gateway is None else gateway.keys, session_key)
    mesh_status = LiveMeshStatus(node)
    app = Starlette(
        routes=[
            *(route for resource in _RESOURCES for route in resource.ROUTES),
            Route("/evaluate", EvaluateEndpoint(node), methods=["POST"]),
            Route("/events", EventsEndpoint(mesh_status)),
            *extra_routes,
            *dashboard.routes(node),
        ],
        middleware=[Middleware(_ShutdownErrors, node=node), Middleware(StaleHeader, node=node)],
        exception_handlers={MeshError: _on_mesh_error, HTTPException: _on_http_error, Exception: _on_crash},
    )
    app.state.node, app.state.credentials = node, credentials
    return AccessControl(
        _AdmissionControl(node, app),
        credentials,
        routes=app.routes,
        open_reads=node.config.http_read == "open",
        hosts=[socket.gethostname(), str(node.ready.get("name") or ""), *hosts],
        gateway=gateway,
        origins=origins,
    )


class _AdmissionControl:
    """Middleware that serves only the liveness and readiness probes while the node is joining or overloaded."""

    def __init__(self, node: ServedNode, app: ASGIApp) -> None:
        self._node = node
        self._limiter = RequestLimiter(capacity().api_requests)
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward the request, or respond with 503 or 429 and the reason."""
        if scope["path"] in _PROBES:
            await self.app(scope, receive, send)
            return
        if self._node.phase == "joining":
            refusal = error_response("starting", str(why_not_ready(self._node)), 503, retry_after_s=1.0)
            await refusal(scope, receive, send)
            return
        try:
            principal = scope.get("user")
            client = "" if principal is None or principal.is_operator else principal.actor.lower()
            admission = scope["admission"] = self._limiter.admit(client)
        except Overloaded as error:
            await mesh_error_response(error)(scope, receive, send)
            return
        try:
            await self.app(scope, receive, send)
        finally:
            admission.release()


class _ShutdownErrors:
    """Middleware that sends an error response when node shutdown cancels a request."""

    def __init__(self, app: ASGIApp, node: ServedNode) -> None:
        self._app = app
        self._node = node

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward the request, converting a cancellation at shutdown to an error."""
        has_begun = False

        async def send_and_note(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            await self._app(scope, receive, send_and_note)
        except asyncio.CancelledError:
            if has_begun or self._node.phase != "leaving":
                raise
            failure = self._node.failure
            if not isinstance(failure, MeshError):
                failure = OutcomeUnknown("this node stopped; check whether the request took effect before retrying")
            await mesh_error_response(failure)(scope, receive, send)


async def _on_mesh_error(_: Request, error: Any) -> Response:
    return mesh_error_response(error)


async def _on_http_error(_: Request, error: Any) -> Response:
    codes = {404: "not_found", 405: "method_not_allowed", 408: "too_slow"}
    return error_response(codes.get(error.status_code, "http_error"), error.detail, error.status_code)


async def _on_crash(request: Request, error: Exception) -> Response:
    log.error("request failed", path=request.url.path, error=repr(error), exc_info=error)
    return error_response("internal", f"{type(error).__name__} while handling the request; see the node's log", 500)
