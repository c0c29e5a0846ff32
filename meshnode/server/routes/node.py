"""The node itself over HTTP: probes, status, configuration and metrics, handler calls, and leaving the mesh."""

from __future__ import annotations

import asyncio
from typing import Any, Literal

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_secrets
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.server.access_rules import AccessRoute
from meshnode.server.cancellation import Cancellable
from meshnode.server.health import why_not_ready
from meshnode.server.prometheus import exporter
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.server.status.node_reports import fetch_report, health_report

MAX_CALL_BYTES = 16 * 1024 * 1024

log = get_logger("meshnode.http")


class CallBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /call. `to` is a node's name or id (default: this node); `timeout_s` defaults to the node's."""

    method: str
    args: Any = None
    to: str | None = None
    timeout_s: float | None = None
    channel: Literal["inference", "coordination"] = "inference"


async def check_liveness(_: Request) -> Response:
    """Liveness probe: succeeds whenever the event loop is responsive."""
    return PlainTextResponse("ok\n")


async def check_readiness(request: Request) -> Response:
    """Readiness probe: 200 if the node accepts work, or 503 with the reason."""
    node = node_of(request)
    why_not = why_not_ready(node)
    if why_not is not None:
        return PlainTextResponse(f"not ready: {why_not}\n", 503)
    freshness = node.mesh.state.freshness
    return PlainTextResponse("ready\n" if freshness.is_synced else f"ready, but {freshness.problem}\n")


async def get_health(request: Request) -> Response:
    """Return per-component and overall health. Always 200; use `/readyz` to route traffic."""
    return json_response(health_report(node_of(request)))


async def get_status(request: Request) -> Response:
    """Return the node's status, as printed by `meshnode status --json`."""
    return json_response(node_of(request).status())


async def list_tools(request: Request) -> Response:
    """This node's tools with their schemas, as `meshnode tools --json` prints them."""
    return json_response(node_of(request).tools())


async def get_member_report(request: Request) -> Response:
    """Return another member's /status, /health or /tools. It needs the token, as that member's reads may."""
    member, report = request.path_params["member"], request.path_params["report"]
    return Response(await fetch_report(node_of(request).mesh, member, report), media_type="application/json")


async def get_config(request: Request) -> Response:
    """Return the effective config and each value's source, with secrets redacted."""
    config = node_of(request).config
    values = hide_secrets(config.model_dump(mode="json"))
    return json_response({"values": values, "set": sorted(config.model_fields_set), "sources": config.sources})


async def get_metrics(request: Request) -> Response:
    """Return metrics in the Prometheus text format."""
    state = request.app.state
    if not hasattr(state, "export_metrics"):
        state.export_metrics = exporter(node_of(request))
    jobs = await node_of(request).jobs.host.count()
    return Response(state.export_metrics(jobs), media_type="text/plain; version=0.0.4; charset=utf-8")


async def call_handler(request: Request) -> Response:
    """Call a handler on this node or a peer."""
    node = node_of(request)
    body = await parse_body(
        request, CallBody, MAX_CALL_BYTES, expected="{method, args, to, timeout_s, channel} as JSON", user_text=True
    )
    if body.timeout_s is not None and not 0 < body.timeout_s <= 86_400:
        raise InvalidInput(f"timeout_s: must be above 0 and at most 86400, got {body.timeout_s}")
    peer = body.to if body.to is not None else str(node.ready["node_id"])
    result = await node.call(peer, body.method, body.args, timeout_s=body.timeout_s, channel=body.channel)
    return json_response({"result": result})


async def leave(request: Request) -> Response:
    """Retire the node, then drain it in the background, so that the response is sent before the server stops."""
    node = node_of(request)
    remaining = await node.retire(force=request.query_params.get("force") in ("true", "1"))
    if remaining:
        remaining.setdefault("needed_by", [])
    state = request.app.state
    if not hasattr(state, "leaving"):
        state.leaving = asyncio.get_running_loop().create_task(node.drain(), name="leave")
        state.leaving.add_done_callback(_log_failed_leave)
    return json_response({"leaving": node.ready["name"], "pid": node.ready["pid"], **remaining}, 202)


def _log_failed_leave(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("leaving failed", error=repr(error), exc_info=error)


ROUTES = [
    AccessRoute("public", "/healthz", check_liveness),
    AccessRoute("public", "/readyz", check_readiness),
    Route("/health", get_health),
    Route("/status", get_status),
    Route("/tools", list_tools),
    AccessRoute("admin", "/members/{member}/{report}", get_member_report),
    Route("/config", get_config),
    Route("/metrics", get_metrics),
    Route("/call", Cancellable(call_handler), methods=["POST"]),
    Route("/leave", leave, methods=["POST"]),
]
