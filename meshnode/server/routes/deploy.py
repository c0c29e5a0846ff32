"""Releases and reloads apps over HTTP.

GET /app             the retained releases, newest first; see `meshnode.workers.deploy.listing`
POST /app/push       see `PushBody`
POST /app/rollback   see `RollbackBody`
POST /app/remove     see `AppName`
POST /reload         reloads the apps on this node, or on every node with {"all": true}

A change returns {"started", "ended", "kept", "warnings"}: three lists of releases as in GET /app, and one of strings.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.run_warnings import RunWarnings
from meshnode.gateway.http.request_body import decode_body, read_body
from meshnode.mesh import Mesh
from meshnode.optimization.promotion import checked_promotion
from meshnode.server.cancellation import Cancellable
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.server.routes.programs import MAX_BODY_BYTES as MAX_STATES_BYTES
from meshnode.shipping.bundle import MAX_BYTES, MAX_FILES, file_of
from meshnode.workers.deploy import sender
from meshnode.workers.deploy.listing import list_releases
from meshnode.workers.deploy.reload import reload, reload_all

MAX_BODY_BYTES = MAX_BYTES * 4 // 3 + MAX_FILES * 1_200 + MAX_STATES_BYTES  # as base64, with the paths
MAX_RELOAD_BYTES = 4096


class SentFile(msgspec.Struct, forbid_unknown_fields=True):
    """One file of the app."""

    path: str
    data: bytes
    executable: bool = False


class SentState(msgspec.Struct, forbid_unknown_fields=True):
    """The state of one program. source: a label for the history."""

    state: dict[str, Any]
    source: str = ""


class AppName(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Body of POST /app/remove. The name is empty for the unnamed app."""

    name: str = ""


class _Change(AppName, forbid_unknown_fields=True, kw_only=True):
    to: list[str] = []
    tags: dict[str, str] = {}
    skip_build: bool = False


class RollbackBody(_Change, forbid_unknown_fields=True, kw_only=True):
    """Body of POST /app/rollback; see `sender.roll_back`."""

    release: int | None = None


class PushBody(_Change, forbid_unknown_fields=True, kw_only=True):
    """Body of POST /app/push; see `sender.push`. app: its location. states: by program."""

    files: list[SentFile]
    app: str = ""
    states: dict[str, SentState] = {}
    force: bool = False


async def list_apps(request: Request) -> Response:
    """List the releases."""
    return json_response(await list_releases(node_of(request).mesh))


async def push_app(request: Request) -> Response:
    """Release an app."""
    mesh = node_of(request).mesh
    content = await read_body(request, MAX_BODY_BYTES)
    body = await asyncio.to_thread(decode_body, content, PushBody)  # large, so decode off the event loop
    files = [file_of(one.path, one.data, executable=one.executable) for one in body.files]
    with RunWarnings().until_closed() as warnings:
        states = [await checked_promotion(mesh, name, one.state, one.source) for name, one in body.states.items()]
    outcome = await sender.push(
        mesh,
        files,
        body.to,
        body.tags,
        name=body.name,
        location=body.app,
        states=states,
        skip_build=body.skip_build,
        force=body.force,
    )
    outcome.warnings += warnings
    return await _report(mesh, outcome)


async def roll_back_app(request: Request) -> Response:
    """Return an app to an earlier release."""
    mesh = node_of(request).mesh
    body = decode_body(await read_body(request, MAX_BODY_BYTES) or b"{}", RollbackBody)
    outcome = await sender.roll_back(
        mesh, body.to, body.tags, name=body.name, number=body.release, skip_build=body.skip_build
    )
    return await _report(mesh, outcome)


async def remove_app(request: Request) -> Response:
    """Stop serving an app."""
    mesh = node_of(request).mesh
    body = decode_body(await read_body(request, MAX_RELOAD_BYTES) or b"{}", AppName)
    return await _report(mesh, await sender.remove(mesh, body.name))


class ReloadBody(msgspec.Struct, forbid_unknown_fields=True):
    """Optional body of POST /reload. `node` is a name or id (default: this node)."""

    all: bool = False
    node: str | None = None


async def reload_app(request: Request) -> Response:
    """Reload and return {"reloaded": [{"node", "version", "programs"} or {"node", "error"}, …]}.

    A failed single-node reload returns an HTTP error instead.
    """
    node = node_of(request)
    content = (await read_body(request, MAX_RELOAD_BYTES)).strip()
    body = decode_body(b"{}" if content in (b"", b"null") else content, ReloadBody, expected='{"all": true} or nothing')
    mesh = node.mesh
    reloaded = await reload_all(mesh) if body.all else [await reload(mesh, body.node)]
    versions = {one["node"]: one.get("version", "failed") for one in reloaded}
    audit("app.reload", target=", ".join(versions), versions=versions)
    return json_response({"reloaded": reloaded})


async def _report(mesh: Mesh, outcome: sender.Outcome) -> Response:
    releases = await list_releases(mesh)
    report: dict[str, Any] = {"warnings": outcome.warnings}
    for key, numbers in (("started", outcome.started), ("ended", outcome.ended), ("kept", outcome.kept)):
        report[key] = [one for one in releases if one["release"] in numbers]
    return json_response(report)


ROUTES = [
    Route("/app", list_apps),
    Route("/app/push", Cancellable(push_app), methods=["POST"]),
    Route("/app/rollback", Cancellable(roll_back_app), methods=["POST"]),
    Route("/app/remove", remove_app, methods=["POST"]),
    Route("/reload", reload_app, methods=["POST"]),
]
