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
from meshnode.errors import MeshError
from meshnode.gateway.http.request_body import parse_body
from meshnode.optimization.demos import SelectDemos, SelectionUpdate
from meshnode.optimization.demos.messages import GetRecentRounds
from meshnode.optimization.demos.progress import plain
from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import error_body, json_response, to_json
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 16 * 1024 * 1024
REQUEST_TIMEOUT_S = 5.0
LINES = "application/x-ndjson"


class SelectDemosBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /demos."""

    program: str
    train: list[dict[str, Any]]
    k: int = 8
    metric: str = "exact"
    deadline_s: Annotated[float, msgspec.Meta(gt=0, le=MAX_DEADLINE_S)] | None = None


async def list_rounds(request: Request) -> Response:
    """List recent selection rounds."""
    mesh = node_of(request).mesh
    return json_response(
        [
            plain(progress)
            for progress in await mesh.request(mesh.me.node_id, GetRecentRounds(), timeout_s=REQUEST_TIMEOUT_S)
        ]
    )


async def select_demos(request: Request) -> Response:
    """Select demos by a consensus round or locally, within the deadline."""
    node = node_of(request)
    body = await parse_body(request, SelectDemosBody, MAX_BODY_BYTES)
    steps = _steps(node, body)
    if LINES in request.headers.get("accept", ""):
        return StreamingResponse(_lines(steps), media_type=LINES)
    async for step in steps:
        if step.chosen is not None:
            return json_response(msgspec.to_builtins(step.chosen))
    raise MeshError("the node stopped before demo selection finished")


def _steps(node: ServedNode, body: SelectDemosBody) -> AsyncIterator[SelectionUpdate]:
    mesh = node.mesh
    deadline_s = body.deadline_s or MAX_DEADLINE_S
    choose = SelectDemos(
        body.program, pack(body.train), body.k, body.metric, deadline_s, derives_deadline=body.deadline_s is None
    )
    return mesh.stream(mesh.me.node_id, choose, timeout_s=deadline_s + REQUEST_TIMEOUT_S)


async def _lines(steps: AsyncIterator[SelectionUpdate]) -> AsyncIterator[bytes]:
    try:
        async for step in steps:
            if step.progress is not None:
                yield to_json({"progress": plain(step.progress)}) + b"\n"
            if step.chosen is not None:
                yield to_json({"result": msgspec.to_builtins(step.chosen)}) + b"\n"
    except MeshError as error:
        yield to_json(error_body(error.code, str(error))) + b"\n"


ROUTES = [Route("/demos", select_demos, methods=["POST"]), Route("/demos", list_rounds, methods=["GET"])]
