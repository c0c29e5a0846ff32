"""POST /reload: reloads the app on this node, or on every node with `{"all": true}`."""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response
from meshnode.workers.deploy.reload import reload, reload_all

MAX_BODY_BYTES = 4096


class ReloadBody(msgspec.Struct, forbid_unknown_fields=True):
    """Optional body of POST /reload."""

    all: bool = False


class ReloadEndpoint:
    """Handler for /reload."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [Route("/reload", self.reload, methods=["POST"])]

    async def reload(self, request: Request) -> Response:
        """Reload and return {"reloaded": [{"node", "version", "programs"} or {"node", "error"}, …]}.

        A failed single-node reload returns an HTTP error instead.
        """
        content = await read_body(request, MAX_BODY_BYTES)
        try:
            body = msgspec.json.decode(content.strip() or b"null", type=ReloadBody | None) or ReloadBody()
        except UNDECODABLE as error:
            raise InvalidInput(f'body: {error}; send {{"all": true}} or nothing') from None
        mesh = self._node.mesh
        reloaded = await reload_all(mesh) if body.all else [await reload(mesh)]
        versions = {one["node"]: one.get("version", "failed") for one in reloaded}
        audit("app.reload", target=", ".join(versions), versions=versions)
        return json_response({"reloaded": reloaded})
