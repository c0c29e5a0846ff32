"""The node's HTTP API. Changes need the token, and reads a credential unless `http_read` is open.

`build(node, token=…)` returns an ASGI app, which `http_server` serves on the node's event loop. Handlers never block
the loop. All authorization happens in `access_control`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import structlog
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.json_text import from_json
from meshnode.core.text.redaction import hide_secrets
from meshnode.errors import InvalidInput, MeshError, OutcomeUnknown, Overloaded
from meshnode.server.access_control import AccessControl, GatewayApp
from meshnode.server.access_rules import AccessRoute
from meshnode.server.cancellation import Cancellable
from meshnode.server.capacity import RequestLimiter, capacity
from meshnode.server.credentials import Credentials
from meshnode.server.gateway.authentication import GatewayKeys
from meshnode.server.health import why_not_ready
from meshnode.server.node_protocol import ServedNode
from meshnode.server.prometheus import exporter
from meshnode.server.request_body import read_body
from meshnode.server.responses import error_response, json_response, mesh_error_response
from meshnode.server.routes import dashboard
from meshnode.server.routes.api_keys import ApiKeyRoutes
from meshnode.server.routes.backup import backup_routes
from meshnode.server.routes.demos import DemoRoutes
from meshnode.server.routes.deploy import AppRoutes
from meshnode.server.routes.detached_runs import DetachedRunRoutes
from meshnode.server.routes.ecosystems import EcosystemRoutes
from meshnode.server.routes.evaluate import EvaluateEndpoint
from meshnode.server.routes.gossip import GossipRoutes
from meshnode.server.routes.jobs import job_routes
from meshnode.server.routes.models import ModelRoutes
from meshnode.server.routes.programs import ProgramRoutes
from meshnode.server.routes.promotions import PromotionRoutes
from meshnode.server.routes.raft import RaftRoutes
from meshnode.server.routes.reload import ReloadEndpoint
from meshnode.server.routes.security import SecurityRoutes
from meshnode.server.routes.sign_in import SignInRoutes
from meshnode.server.routes.status_stream import EventsEndpoint
from meshnode.server.routes.tap import TapRoutes
from meshnode.server.routes.variables import VariableRoutes
from meshnode.server.staleness import StaleHeader
from meshnode.server.status.mesh_status import LiveMeshStatus

MAX_CALL_BYTES = 16 * 1024 * 1024
_PROBES = ("/healthz", "/readyz")

log = structlog.get_logger("meshnode.http")


class CallBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /call. `to` is a node's name or id (default: this node); `timeout_s` defaults to the node's."""

    method: str
    args: Any = None
    to: str | None = None
    timeout_s: float | None = None


def build(
    node: ServedNode,
    *,
    token: str,
    hosts: Iterable[str] = (),
    gateway: GatewayApp | None = None,
    origins: Iterable[str] = (),
    extra_routes: Iterable[Route] = (),
) -> ASGIApp:
    """Build a node's ASGI app.

    token: required for state-changing requests. hosts: extra allowed host names.
    gateway: the model gateway under /v1. origins: the gateway's CORS origins.
    extra_routes: routes of higher layers, served behind the same access control.
    """
    routes = _Routes(node)
    credentials = Credentials(token, GatewayKeys() if gateway is None else gateway.keys)
    mesh_status = LiveMeshStatus(node)
    app = Starlette(
        routes=[
            AccessRoute("public", "/healthz", routes.live),
            AccessRoute("public", "/readyz", routes.ready),
            Route("/health", routes.health),
            *GossipRoutes(node).routes(),
            Route("/status", routes.status),
            *ProgramRoutes(node).routes(),
            *PromotionRoutes(node).routes(),
            Route("/tools", routes.tools),
            Route("/config", routes.config),
            Route("/metrics", routes.metrics),
            Route("/call", Cancellable(routes.call), methods=["POST"]),
            Route("/evaluate", EvaluateEndpoint(node), methods=["POST"]),
            Route("/leave", routes.leave, methods=["POST"]),
            *ReloadEndpoint(node).routes(),
            *AppRoutes(node).routes(),
            *VariableRoutes(node).routes(),
            *RaftRoutes(node).routes(),
            *DetachedRunRoutes(node).routes(),
            *job_routes(node),
            *backup_routes(node),
            *DemoRoutes(node).routes(),
            *SecurityRoutes(node).routes(),
            *SignInRoutes(credentials).routes(),
            *ApiKeyRoutes(node).routes(),
            *ModelRoutes(node).routes(),
            *EcosystemRoutes(node).routes(),
            *extra_routes,
            Route("/events", EventsEndpoint(mesh_status)),
            *TapRoutes(node).routes(),
            *dashboard.routes(node),
        ],
        middleware=[Middleware(_ShutdownErrors, node=node), Middleware(StaleHeader, node=node)],
        exception_handlers={MeshError: _on_mesh_error, HTTPException: _on_http_error, Exception: _on_crash},
    )
    return AccessControl(
        _AdmissionControl(node, app),
        credentials,
        routes=app.routes,
        open_reads=node.config.http_read == "open",
        hosts=[socket.gethostname(), str(node.ready.get("name") or ""), *hosts],
        gateway=gateway,
        origins=origins,
    )


class _Routes:
    def __init__(self, node: ServedNode) -> None:
        self._node = node
        self._metrics: Callable[[], bytes] | None = None
        self._leaving: asyncio.Task[None] | None = None

    async def live(self, _: Request) -> Response:
        """Liveness probe: succeeds whenever the event loop is responsive."""
        return PlainTextResponse("ok\n")

    async def ready(self, _: Request) -> Response:
        """Readiness probe: 200 if the node accepts work, or 503 with the reason."""
        why_not = why_not_ready(self._node)
        if why_not is not None:
            return PlainTextResponse(f"not ready: {why_not}\n", 503)
        freshness = self._node.mesh.state.freshness
        return PlainTextResponse("ready\n" if freshness.is_synced else f"ready, but {freshness.problem}\n")

    async def health(self, _: Request) -> Response:
        """Return per-component and overall health. Always 200; use `/readyz` to route traffic."""
        components = hide_secrets(self._node.health())  # errors may quote secrets
        degraded = any(part.get("status") not in ("ok", "off") for part in components.values())
        return json_response({"status": "degraded" if degraded else "ok", "components": components})

    async def status(self, _: Request) -> Response:
        """Return the node's status, as printed by `meshnode status --json`."""
        return json_response(self._node.status())

    async def tools(self, _: Request) -> Response:
        """This node's tools with their schemas, as `meshnode tools --json` prints them."""
        return json_response(self._node.tools())

    async def config(self, _: Request) -> Response:
        """Return the effective config and each value's source, with secrets redacted."""
        config = self._node.config
        values = hide_secrets(config.model_dump(mode="json"))
        return json_response({"values": values, "set": sorted(config.model_fields_set), "sources": config.sources})

    async def metrics(self, _: Request) -> Response:
        """Return metrics in the Prometheus text format."""
        if self._metrics is None:
            self._metrics = exporter(self._node)
        return Response(self._metrics(), media_type="text/plain; version=0.0.4; charset=utf-8")

    async def call(self, request: Request) -> Response:
        """Call a handler on this node or a peer."""
        try:
            body: CallBody = from_json(await read_body(request, MAX_CALL_BYTES), CallBody)
        except UNDECODABLE as error:
            raise InvalidInput(f"body: {error}; send {{method, args, to, timeout_s}} as JSON") from None
        if body.timeout_s is not None and not 0 < body.timeout_s <= 86_400:
            raise InvalidInput(f"timeout_s: must be above 0 and at most 86400, got {body.timeout_s}")
        peer = body.to if body.to is not None else str(self._node.ready["node_id"])
        return json_response({"result": await self._node.call(peer, body.method, body.args, timeout_s=body.timeout_s)})

    async def leave(self, _: Request) -> Response:
        """Retire the node, then drain it in the background, so that the response is sent before the server stops."""
        remaining = await self._node.retire()
        if self._leaving is None:
            self._leaving = asyncio.get_running_loop().create_task(self._node.drain(), name="leave")
            self._leaving.add_done_callback(_log_failed_leave)
        return json_response({"leaving": self._node.ready["name"], "pid": self._node.ready["pid"], **remaining}, 202)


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
        if self._node.standing == "joining":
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
            if has_begun or self._node.standing != "leaving":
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


def _log_failed_leave(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("leaving failed", error=repr(error), exc_info=error)
