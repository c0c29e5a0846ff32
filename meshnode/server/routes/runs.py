"""Runs that are kept, for the pages at /runs: where this node keeps them, and, over the mesh, where the others do.

GET /data/runs                        the newest runs of the whole mesh, each with the node that keeps it
GET /data/runs/RUN                    one run: its settings, its score, its trials, its program's state
GET /data/runs/RUN/scores             every row's index and score, in columns
GET /data/runs/RUN/rows?at=3,1,2      these rows, their cells cut short; with `whole` one row as it is
GET /data/runs/RUN/search?text=…      the indexes of the rows that hold a text
GET /data/runs/RUN/beside/OTHER       two runs compared

All take `node`, the id of the node that keeps the run, and those on rows `trial`, its number in an optimisation.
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
    """What one node asks another of the runs it keeps; the answer is JSON."""

    command: ClassVar[str] = "mesh.observe.runs"
    reply: ClassVar[type[bytes]] = bytes

    question: str
    given: dict[str, str]


def _questions() -> Mapping[str, Read]:
    """What can be asked. Most nodes are never asked: what reads runs is loaded with the first question."""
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
    """The endpoints of one node."""

    def __init__(self, node: Served) -> None:
        self._node = node

    def serve(self) -> None:
        """Answer other nodes."""
        self._node.mesh.serve(AskRuns, lambda asked, _caller: _read(asked.question, asked.given))

    def routes(self) -> list[Route]:
        """Where they hang."""
        return [
            Route("/data/runs", self.newest),
            Route("/data/runs/{run}", self._one("run")),
            Route("/data/runs/{run}/beside/{other}", self._one("beside")),
            *(Route(f"/data/runs/{{run}}/{name}", self._one(name)) for name in ("scores", "rows", "search")),
        ]

    async def newest(self, request: HttpRequest) -> Response:
        """Of all nodes that answer in time. Those of one machine keep theirs in one place: each run is told once."""
        given = dict(request.query_params)
        mine = self._node.mesh.me
        others = [one for one in self._node.members() if one.state == "alive" and one.node_id != mine.node_id]
        found = await asyncio.gather(*(self._list(member, given) for member in [mine, *others[:MOST_NODES]]))
        runs: dict[str, dict[str, Any]] = {}
        for member, told in zip([mine, *others], found, strict=False):
            for run in told:
                runs.setdefault(run["run_id"], {**run, "node": member.node_id, "node_name": member.name})
        from meshnode.server.run_queries import limit_of  # loaded by now, in the thread that read our own

        newest = sorted(runs.values(), key=lambda run: (run["created"], run["run_id"]), reverse=True)
        return answer(newest[: limit_of(given)])

    async def _list(self, member: Member, given: dict[str, str]) -> list[dict[str, Any]]:
        if member.node_id == self._node.mesh.me.node_id:
            told = await _read("list", given)
        else:
            try:
                told = await self._node.mesh.request(member.node_id, AskRuns("list", given), timeout_s=LIST_S)
            except MeshError:
                return []  # one that is gone, busy or older; the others are shown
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
            raise InvalidInput(f"this node can't tell {question!r} of a run; it is of another version")
        return to_json(answer_of(given))

    # Reading a large run takes a while, and so does its JSON: neither is the loop's.
    return await asyncio.to_thread(read)
