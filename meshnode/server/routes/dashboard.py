"""Serves the dashboard: current work at `/`, the run browser at `/runs`, and nodes, Raft and channels at `/mesh`.

All are static files in this package, with no build step or external resources.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib.resources import files

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.server.access_rules import AccessRoute
from meshnode.server.node_protocol import ServedNode
from meshnode.server.routes.runs import RunRoutes

#: Content security policy: same-origin resources only, no inline scripts or styles, no framing.
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)
_HTML, _CSS, _SCRIPT = "text/html; charset=utf-8", "text/css; charset=utf-8", "text/javascript; charset=utf-8"
_FOLDER = files("meshnode.server") / "dashboard"
_ASSET_TYPES = {"css": _CSS, "js": _SCRIPT, "svg": "image/svg+xml"}
_FILES = {
    "/": ("index.html", _HTML),
    "/mesh": ("mesh.html", _HTML),
    "/runs": ("runs.html", _HTML),
    "/runs/{run}": ("runs.html", _HTML),
    "/runs/{run}/beside/{other}": ("runs.html", _HTML),
    **{
        f"/{file.name}": (file.name, _ASSET_TYPES[suffix])
        for file in _FOLDER.iterdir()
        if (suffix := file.name.rpartition(".")[2]) in _ASSET_TYPES
    },
}


def routes(node: ServedNode | None = None) -> list[Route]:
    """Return the static file routes and, given a node, the run data routes."""
    files: list[Route] = [
        AccessRoute("public", path, _sender(name, media_type)) for path, (name, media_type) in _FILES.items()
    ]
    if node is None:
        return files
    return [*RunRoutes(node).routes(), *files]


def _sender(name: str, media_type: str) -> Callable[[Request], Awaitable[Response]]:
    async def send(_: Request) -> Response:
        content = (_FOLDER / name).read_bytes()
        return Response(content, media_type=media_type, headers={"content-security-policy": POLICY})

    return send
