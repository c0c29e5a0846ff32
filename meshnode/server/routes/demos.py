"""Demo selection over HTTP.

POST /demos   selects demos and returns them with their digest and proof. With Accept: application/x-ndjson, it
              streams {"progress": …} lines, then {"result": …} or {"error": …}
GET /demos    the last known state of this node's recent rounds
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput, MeshError
from meshnode.optimisation.demos import Choose, Told
from meshnode.optimisation.demos.progress import plain
from meshnode.optimisation.demos.select import Recent
from meshnode.server.node_protocol import Served
from meshnode.server.request_body import read_body
from meshnode.server.responses import answer, to_json

MAX_BODY_BYTES = 16 * 1024 * 1024
WAY_S = 5.0
LINES = "application/x-ndjson"


class Wanted(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /demos."""

    program: str
    train: list[dict[str, Any]]
    k: int = 8
    metric: str = "exact"
    deadline_s: Annotated[float, msgspec.Meta(gt=0, le=24 * 3600)] = 60.0


class DemoRoutes:
    """Handlers for /demos."""

    def __init__(self, node: Served) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [Route("/demos", self.select, methods=["POST"]), Route("/demos", self.recent, methods=["GET"])]

    async def recent(self, _request: Request) -> Response:
        """List recent selection rounds."""
        mesh = self._node.mesh
        return answer([plain(told) for told in await mesh.request(mesh.me.node_id, Recent(), timeout_s=WAY_S)])

    async def select(self, request: Request) -> Response:
        """Select demos by a consensus round or locally, within the deadline."""
        try:
            wanted = msgspec.json.decode(await read_body(request, MAX_BODY_BYTES), type=Wanted)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidInput(f"invalid body for POST /demos: {error}") from None
        steps = self._steps(wanted)
        if LINES in request.headers.get("accept", ""):
            return StreamingResponse(_lines(steps), media_type=LINES)
        async for step in steps:
            if step.chosen is not None:
                return answer(msgspec.to_builtins(step.chosen))
        raise MeshError("the node stopped before demo selection finished")

    def _steps(self, wanted: Wanted) -> AsyncIterator[Told]:
        mesh = self._node.mesh
        choose = Choose(wanted.program, pack(wanted.train), wanted.k, wanted.metric, wanted.deadline_s)
        return mesh.stream(mesh.me.node_id, choose, timeout_s=wanted.deadline_s + WAY_S)


async def _lines(steps: AsyncIterator[Told]) -> AsyncIterator[bytes]:
    try:
        async for step in steps:
            if step.progress is not None:
                yield to_json({"progress": plain(step.progress)}) + b"\n"
            if step.chosen is not None:
                yield to_json({"result": msgspec.to_builtins(step.chosen)}) + b"\n"
    except MeshError as error:
        yield to_json({"error": {"code": error.code, "message": str(error)}}) + b"\n"
