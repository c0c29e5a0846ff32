"""GET /programs: which programs run where, from which versions of the app, and where one can't be built."""

from __future__ import annotations

from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.fan_out import request_all
from meshnode.evaluation.budget_check import budget_gaps
from meshnode.evaluation.scheduler.eligible_nodes import versions_of
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response
from meshnode.server.status.node_status import GetNodeStatus

STATUS_TIMEOUT_S = 2.0


class ProgramRoutes:
    """Handler for /programs."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/programs", self.programs),
            Route("/programs/{name}/check-budget", self.check_budget, methods=["POST"]),
        ]

    async def check_budget(self, request: Request) -> Response:
        """Build the program, and list as "warnings" its model requests that no budget can limit."""
        return json_response({"warnings": await budget_gaps(self._node.mesh, request.path_params["name"], {})})

    async def programs(self, _: Request) -> Response:
        """List each program's "name", "nodes", "unable" ({node: error}) and, if they differ, "versions"."""
        members = [one for one in self._node.members() if one.state in ("alive", "suspect") and one.programs]
        peers = [one.node_id for one in members]
        statuses = (await request_all(self._node.mesh, peers, GetNodeStatus(), timeout_s=STATUS_TIMEOUT_S)).replies
        unbuilt = {peer: statuses[peer].unbuilt if peer in statuses else {} for peer in peers}
        found: list[dict[str, Any]] = []
        for name in sorted({program for one in members for program in one.programs}):
            having = [one for one in members if name in one.programs]
            unable = {one.name: why for one in having if (why := unbuilt[one.node_id].get(name))}
            able = sorted(one.name for one in having if name not in unbuilt[one.node_id])
            entry: dict[str, Any] = {"name": name, "nodes": able}
            if unable:
                entry["unable"] = unable
            if len(versions := versions_of(members, name)) > 1:
                entry["versions"] = versions
            found.append(entry)
        return json_response(found)
