"""Deploys and reloads the app over HTTP.

GET /app             the hosts that accept apps, and their deployed versions
POST /app/push       {"files": [{"path", "data" (base64), "executable"}], "to": [names], "tags": {K: V},
                      "skip_build": false}
POST /app/rollback   {"to": [names], "tags": {K: V}}
POST /reload         reloads the app on this node, or on every node with {"all": true}

Push and rollback return {"hosts": [{"host", "version", "programs", "added", "changed", "removed"} or
{"host", "error"}], "others": {version: [hosts]}}. "others" lists hosts that run the same programs from another version.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.gateway.http.request_body import decode_body, read_body
from meshnode.mesh import Mesh
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.shipping.bundle import MAX_BYTES, MAX_FILES, file_of
from meshnode.workers.deploy.reload import reload, reload_all
from meshnode.workers.deploy.sender import HostResult, deploy_statuses, push, roll_back

MAX_BODY_BYTES = MAX_BYTES * 4 // 3 + MAX_FILES * 1_200  # as base64, with the paths
MAX_RELOAD_BYTES = 4096


class SentFile(msgspec.Struct, forbid_unknown_fields=True):
    """One file of the app."""

    path: str
    data: bytes
    executable: bool = False


class HostSelection(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The target hosts. Empty means all hosts that accept apps."""

    to: list[str] = []
    tags: dict[str, str] = {}


class PushBody(HostSelection, forbid_unknown_fields=True, kw_only=True):
    """Body of POST /app/push."""

    files: list[SentFile]
    skip_build: bool = False


async def list_hosts(request: Request) -> Response:
    """List the hosts that accept apps."""
    node = node_of(request)
    return json_response(await deploy_statuses(node.mesh, node.members()))


async def push_app(request: Request) -> Response:
    """Deploy an app to the selected hosts."""
    node = node_of(request)
    content = await read_body(request, MAX_BODY_BYTES)
    body = await asyncio.to_thread(decode_body, content, PushBody)  # large, so decode off the event loop
    files = [file_of(one.path, one.data, executable=one.executable) for one in body.files]
    hosts = await push(node.mesh, files, body.to, body.tags, skip_build=body.skip_build)
    return _report(node, "app.push", hosts)


async def roll_back_app(request: Request) -> Response:
    """Roll the selected hosts back to their previous app."""
    node = node_of(request)
    body = decode_body(await read_body(request, MAX_BODY_BYTES) or b"{}", HostSelection)
    return _report(node, "app.rollback", await roll_back(node.mesh, body.to, body.tags))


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


def _report(node: ServedNode, action: str, hosts: list[HostResult]) -> Response:
    versions = {one["host"]: one.get("version", "failed") for one in hosts}
    audit(action, target=", ".join(versions), versions=versions)
    return json_response(_with_others(node.mesh, hosts))


def _with_others(mesh: Mesh, hosts: list[HostResult]) -> dict[str, Any]:
    """Build the response, adding hosts that run the same programs from another app version."""
    versions = {one["version"] for one in hosts if "error" not in one}
    programs = {name for one in hosts for name in one.get("programs", ())}
    targets = {one["host"] for one in hosts}
    others: dict[str, list[str]] = {}
    for member in mesh.members():
        concerned = member.state == "alive" and member.name not in targets and programs & member.programs
        if concerned and member.app not in versions:
            others.setdefault(member.app, []).append(member.name)
    return {"hosts": hosts, "others": others}


ROUTES = [
    Route("/app", list_hosts),
    Route("/app/push", push_app, methods=["POST"]),
    Route("/app/rollback", roll_back_app, methods=["POST"]),
    Route("/reload", reload_app, methods=["POST"]),
]
