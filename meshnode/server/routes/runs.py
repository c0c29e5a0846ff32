"""Data API for the run browser at /runs, covering the runs stored on any node.

GET /data/runs                        the mesh's newest runs, each with the node that stores it;
                                      `from=ID,ID` asks only these nodes and this one
GET /data/runs/RUN                    one run's settings, score, trials and program state
GET /data/runs/RUN/resolve            the id that a name or "last" means, and the form of that run;
                                      `copy` adds the newest copy of a run that has lost its record
GET /data/runs/RUN/end                responds when an attached run with this id ends, or else after two seconds
GET /data/runs/RUN/scores             every row's index and score, in columns
GET /data/runs/RUN/rows?at=3,1,2      these rows, truncated unless `whole` is given
GET /data/runs/RUN/search?text=…      the indexes of the rows that contain the text
GET /data/runs/RUN/beside/OTHER       a comparison of two runs
GET /data/runs/RUN/records?kind=…     a page in the store's own format, for the command line and Python
POST /data/runs/RUN/discard           delete what an interrupted submission has left
POST /data/pruned-runs                audit {"runs": [ID…]}, which `runs prune` has deleted from this machine's store

`node` optionally names the id of the node that stores the run. Row queries accept `trial`, a trial number.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.server_audit import audit_on_server
from meshnode.evaluation.active_runs import wait_for_end
from meshnode.gateway.http.request_body import parse_body
from meshnode.server.mesh_runs import MeshRuns
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response

END_WAIT_S = 2.0
MAX_BODY_BYTES = 128 << 10
_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via")


class _PrunedRuns(msgspec.Struct, forbid_unknown_fields=True):
    runs: list[str]


class RunRoutes:
    """Handlers for /data/runs."""

    def __init__(self, node: ServedNode) -> None:
        self._mesh = node.mesh
        self._local = MeshRuns(node, "local")
        self._remote = MeshRuns(node, "remote")

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        parts = ("scores", "rows", "search", "records")
        return [
            Route("/data/runs", self.newest),
            Route("/data/runs/{run}", self._handler("run")),
            Route("/data/runs/{run}/resolve", self._resolve),
            Route("/data/runs/{run}/discard", self._discard, methods=["POST"]),
            Route("/data/pruned-runs", self._audit_pruned, methods=["POST"]),
            Route("/data/runs/{run}/end", self._end),
            Route("/data/runs/{run}/beside/{other}", self._handler("beside")),
            *(Route(f"/data/runs/{{run}}/{name}", self._handler(name)) for name in parts),
        ]

    async def newest(self, request: Request) -> Response:
        """List the newest runs of the mesh."""
        runs = self._runs_for(request)
        params = dict(request.query_params)
        only = params.pop("from").split(",") if "from" in params else None
        return json_response(await runs.newest(params, only))

    async def _end(self, request: Request) -> Response:
        return json_response({"ended": await wait_for_end(self._mesh.live, request.path_params["run"], END_WAIT_S)})

    async def _resolve(self, request: Request) -> Response:
        runs = self._runs_for(request)
        run, form, record = await runs.identify(request.path_params["run"])
        more = {} if record is None else {"by": record.spec.by}
        return json_response({"run": run, "detached": record is not None, "form": form, **more})

    async def _discard(self, request: Request) -> Response:
        run = await self._runs_for(request).discard_upload(request.path_params["run"])
        return json_response({"run": run, "status": "deleted"})

    async def _audit_pruned(self, request: Request) -> Response:
        body = await parse_body(request, _PrunedRuns, MAX_BODY_BYTES)
        for run in body.runs:
            await audit_on_server(self._mesh, "run.prune", target=run)
        return json_response({"audited": len(body.runs)})

    def _handler(self, query: str) -> Callable[[Request], Awaitable[Response]]:
        async def handle(request: Request) -> Response:
            params = {**request.query_params, **request.path_params}
            runs, node = self._runs_for(request), params.pop("node", "")
            result = await (runs.compare(params, node) if query == "beside" else runs.query(query, params, node))
            return Response(result, media_type="application/json")

        return handle

    def _runs_for(self, request: Request) -> MeshRuns:
        return self._local if _is_from_owner(request) else self._remote


def _is_from_owner(request: Request) -> bool:
    """Return whether a request may see the runs that this machine's user made outside the mesh.

    Nodes can share a token, so the request must also come from this machine, and not through a proxy.
    """
    if request.user is None or not request.user.is_operator or any(map(request.headers.get, _PROXY_HEADERS)):
        return False
    client = request.scope.get("client")
    server = request.scope.get("server")
    return bool(client and server and client[0] in (server[0], "127.0.0.1", "::1"))
