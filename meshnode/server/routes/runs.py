"""Data API for the run browser at /runs, covering the runs stored on any node.

GET /data/runs                        the mesh's newest runs, each with the node that stores it
GET /data/runs/RUN                    one run's settings, score, trials and program state
GET /data/runs/RUN/scores             every row's index and score, in columns
GET /data/runs/RUN/rows?at=3,1,2      these rows, truncated unless `whole` is given
GET /data/runs/RUN/search?text=…      the indexes of the rows that contain the text
GET /data/runs/RUN/beside/OTHER       a comparison of two runs

All accept `node`, the id of the node that stores the run. Row queries also accept `trial`, a trial number.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import msgspec
from starlette.requests import Request as HttpRequest
from starlette.responses import Response
from starlette.routing import Route

from meshnode.errors import InvalidInput, MeshError
from meshnode.mesh import Member, Request
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response, to_json

QUERY_TIMEOUT_S = 30.0
LIST_S = 2.0  # a node that takes longer is left out of the list
MAX_NODES = 64

Read = Callable[[Mapping[str, str]], Any]


class AskRuns(Request[bytes], array_like=True, frozen=True):
    """Query of a peer's stored runs. The reply is JSON."""

    command: ClassVar[str] = "mesh.observe.runs"
    reply: ClassVar[type[bytes]] = bytes

    question: str
    given: dict[str, str]


def _queries() -> Mapping[str, Read]:
    """Return the query functions by name, imported lazily because most nodes never need them."""
    from meshnode.server import run_queries as answers

    return {
        "list": answers.newest,
        "run": answers.describe,
        "scores": answers.scores,
        "rows": answers.rows,
        "search": answers.search,
        "beside": answers.beside,
    }


class RunRoutes:
    """Handlers for /data/runs."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def serve(self) -> None:
        """Register the handler for peers' queries."""
        self._node.mesh.serve(AskRuns, lambda message, _caller: _read(message.question, message.given))

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/data/runs", self.newest),
            Route("/data/runs/{run}", self._one("run")),
            Route("/data/runs/{run}/beside/{other}", self._one("beside")),
            *(Route(f"/data/runs/{{run}}/{name}", self._one(name)) for name in ("scores", "rows", "search")),
        ]

    async def newest(self, request: HttpRequest) -> Response:
        """List the newest runs of all responsive nodes, deduplicated because nodes on one machine share a store."""
        params = dict(request.query_params)
        mine = self._node.mesh.me
        others = [one for one in self._node.members() if one.state == "alive" and one.node_id != mine.node_id]
        found = await asyncio.gather(*(self._list(member, params) for member in [mine, *others[:MAX_NODES]]))
        runs: dict[str, dict[str, Any]] = {}
        for member, result in zip([mine, *others], found, strict=False):
            for run in result:
                runs.setdefault(run["run_id"], {**run, "node": member.node_id, "node_name": member.name})
        from meshnode.server.run_queries import limit_of  # already imported by the local query's thread

        newest = sorted(runs.values(), key=lambda run: (run["created"], run["run_id"]), reverse=True)
        return json_response(newest[: limit_of(params)])

    async def _list(self, member: Member, params: dict[str, str]) -> list[dict[str, Any]]:
        if member.node_id == self._node.mesh.me.node_id:
            result = await _read("list", params)
        else:
            try:
                result = await self._node.mesh.request(member.node_id, AskRuns("list", params), timeout_s=LIST_S)
            except MeshError:
                return []  # skip nodes that are down, busy or too old
        found: list[dict[str, Any]] = msgspec.json.decode(result)
        return found

    def _one(self, query: str) -> Callable[[HttpRequest], Any]:
        async def handle(request: HttpRequest) -> Response:
            params = {**request.query_params, **request.path_params}
            node = params.pop("node", "")
            if node in ("", self._node.mesh.me.node_id):
                result = await _read(query, params)
            else:
                result = await self._node.mesh.request(node, AskRuns(query, params), timeout_s=QUERY_TIMEOUT_S)
            return Response(result, media_type="application/json")

        return handle


async def _read(query: str, params: Mapping[str, str]) -> bytes:
    def read() -> bytes:
        run_query = _queries().get(query)
        if run_query is None:
            raise InvalidInput(f"this node's version does not support the run query {query!r}")
        return to_json(run_query(params))

    # Reading and encoding a large run would block the event loop.
    return await asyncio.to_thread(read)
