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
from meshnode.server.node_protocol import Served
from meshnode.server.responses import answer, to_json

ASK_S = 30.0
LIST_S = 2.0  # a node that takes longer is left out of the list
MOST_NODES = 64

Read = Callable[[Mapping[str, str]], Any]


class AskRuns(Request[bytes], array_like=True, frozen=True):
    """Query of a peer's stored runs. The reply is JSON."""

    command: ClassVar[str] = "mesh.observe.runs"
    reply: ClassVar[type[bytes]] = bytes

    question: str
    given: dict[str, str]


def _questions() -> Mapping[str, Read]:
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


class KeptRoutes:
    """Handlers for /data/runs."""

    def __init__(self, node: Served) -> None:
        self._node = node

    def serve(self) -> None:
        """Register the handler for peers' queries."""
        self._node.mesh.serve(AskRuns, lambda asked, _caller: _read(asked.question, asked.given))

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
        given = dict(request.query_params)
        mine = self._node.mesh.me
        others = [one for one in self._node.members() if one.state == "alive" and one.node_id != mine.node_id]
        found = await asyncio.gather(*(self._list(member, given) for member in [mine, *others[:MOST_NODES]]))
        runs: dict[str, dict[str, Any]] = {}
        for member, told in zip([mine, *others], found, strict=False):
            for run in told:
                runs.setdefault(run["run_id"], {**run, "node": member.node_id, "node_name": member.name})
        from meshnode.server.run_queries import limit_of  # already imported by the local query's thread

        newest = sorted(runs.values(), key=lambda run: (run["created"], run["run_id"]), reverse=True)
        return answer(newest[: limit_of(given)])

    async def _list(self, member: Member, given: dict[str, str]) -> list[dict[str, Any]]:
        if member.node_id == self._node.mesh.me.node_id:
            told = await _read("list", given)
        else:
            try:
                told = await self._node.mesh.request(member.node_id, AskRuns("list", given), timeout_s=LIST_S)
            except MeshError:
                return []  # skip nodes that are down, busy or too old
        found: list[dict[str, Any]] = msgspec.json.decode(told)
        return found

    def _one(self, question: str) -> Callable[[HttpRequest], Any]:
        async def ask(request: HttpRequest) -> Response:
            given = {**request.query_params, **request.path_params}
            node = given.pop("node", "")
            if node in ("", self._node.mesh.me.node_id):
                told = await _read(question, given)
            else:
                told = await self._node.mesh.request(node, AskRuns(question, given), timeout_s=ASK_S)
            return Response(told, media_type="application/json")

        return ask


async def _read(question: str, given: Mapping[str, str]) -> bytes:
    def read() -> bytes:
        answer_of = _questions().get(question)
        if answer_of is None:
            raise InvalidInput(f"this node's version does not support the run query {question!r}")
        return to_json(answer_of(given))

    # Reading and encoding a large run would block the event loop.
    return await asyncio.to_thread(read)
