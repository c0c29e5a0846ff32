"""App deployment over HTTP.

GET /app             the hosts that accept apps, and their deployed versions
POST /app/push       {"files": [{"path", "data" (base64), "executable"}], "to": [names], "tags": {K: V},
                      "skip_build": false}
POST /app/rollback   {"to": [names], "tags": {K: V}}

Both POSTs return {"hosts": [{"host", "version", "programs", "added", "changed", "removed"} or {"host", "error"}],
"others": {version: [hosts]}}. "others" lists hosts that run the same programs from another version.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.mesh import Mesh
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response
from meshnode.workers.deploy.bundle import MAX_BYTES, MAX_FILES, file_of
from meshnode.workers.deploy.sender import HostResult, deploy_statuses, push, roll_back

MAX_BODY_BYTES = MAX_BYTES * 4 // 3 + MAX_FILES * 1_200  # as base64, with the paths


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


class AppRoutes:
    """Handlers for /app."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/app", self.listed),
            Route("/app/push", self.push, methods=["POST"]),
            Route("/app/rollback", self.rollback, methods=["POST"]),
        ]

    async def listed(self, _: Request) -> Response:
        """List the hosts that accept apps."""
        return json_response(await deploy_statuses(self._node.mesh, self._node.members()))

    async def push(self, request: Request) -> Response:
        """Deploy an app to the selected hosts."""
        content = await read_body(request, MAX_BODY_BYTES)
        body = await asyncio.to_thread(_decoded, content, PushBody)  # large, so decode off the event loop
        files = [file_of(one.path, one.data, executable=one.executable) for one in body.files]
        hosts = await push(self._node.mesh, files, body.to, body.tags, skip_build=body.skip_build)
        return self._report("app.push", hosts)

    async def rollback(self, request: Request) -> Response:
        """Roll the selected hosts back to their previous app."""
        body = _decoded(await read_body(request, MAX_BODY_BYTES) or b"{}", HostSelection)
        return self._report("app.rollback", await roll_back(self._node.mesh, body.to, body.tags))

    def _report(self, action: str, hosts: list[HostResult]) -> Response:
        versions = {one["host"]: one.get("version", "failed") for one in hosts}
        audit(action, target=", ".join(versions), versions=versions)
        return json_response(_with_others(self._node.mesh, hosts))


def _decoded(content: bytes, kind: Any) -> Any:
    try:
        return msgspec.json.decode(content, type=kind)
    except UNDECODABLE as error:
        raise InvalidInput(f"body: {error}") from None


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
