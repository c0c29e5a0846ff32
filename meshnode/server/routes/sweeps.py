"""Routes for sweeps. Each member also has the routes of a job."""

from __future__ import annotations

from contextlib import suppress

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from consensus.machines.runs import ACTIVE
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.errors import MeshTimeout, UnknownMethod
from meshnode.gateway.http.request_body import decode_body, read_body
from meshnode.jobs.sweeps.table import CSV_FILE
from meshnode.server.client_warnings import client_warnings
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.server.routes.jobs import read_job

WAIT_S = 2.0


class _ResumeBody(msgspec.Struct, forbid_unknown_fields=True):
    budget_usd: float | None = None
    prices: dict[str, tuple[float, float]] | None = None


async def submit_sweep(request: Request) -> Response:
    """Submit a sweep with its files."""
    with listen_for_warnings(None, client_warnings(request.headers)):
        handle = await node_of(request).jobs.sweep_stream(*await read_job(request))
    return json_response(await handle.progress(), 202)


async def get_table(request: Request) -> Response:
    """Return a sweep's table, as JSON or with `?csv` as CSV."""
    table = await (await node_of(request).jobs.get_sweep(request.path_params["sweep"])).progress()
    if "csv" not in request.query_params:
        return json_response(table)
    return Response(table.to_csv(), 200, {"Content-Disposition": f"attachment; filename={CSV_FILE}"}, "text/csv")


async def wait_briefly(request: Request) -> Response:
    """Wait a moment for the end. Return how many members are still active, and why the first of them waits."""
    sweep = await node_of(request).jobs.get_sweep(request.path_params["sweep"])
    has_ended = False
    with suppress(MeshTimeout):
        await sweep._wait_until_inactive(WAIT_S)
        has_ended = True  # stopped members have also stored their files
    jobs, missing = sweep.jobs, sweep._missing()
    active = [one for one in jobs if one.status in ACTIVE]
    reason = (await active[0].progress()).reason if active else ""
    counts = {"members": len(jobs) + missing, "active": len(active) + missing}
    return json_response({"ended": has_ended, **counts, "reason": reason})


async def control_sweep(request: Request) -> Response:
    """Cancel, pause, resume or delete a sweep's members."""
    sweep, action = await node_of(request).jobs.get_sweep(request.path_params["sweep"]), request.path_params["action"]
    if action == "resume":
        content = await read_body(request, 32 << 10) or b"{}"
        body = decode_body(content, _ResumeBody, expected="{budget_usd, prices}, or nothing")
        await sweep.resume(budget_usd=body.budget_usd, prices=body.prices)
    elif action in ("cancel", "pause", "delete"):
        await getattr(sweep, action)()
    else:
        raise UnknownMethod(f"a sweep has no action {action!r}; use cancel, pause, resume or delete")
    return json_response(await sweep.progress())


ROUTES = [
    Route("/sweeps", submit_sweep, methods=["POST"]),
    Route("/sweeps/{sweep}", get_table),
    Route("/sweeps/{sweep}/wait", wait_briefly),
    Route("/sweeps/{sweep}/{action}", control_sweep, methods=["POST"]),
]
