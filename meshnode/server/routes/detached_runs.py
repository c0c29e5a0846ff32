"""Routes for detached runs. Any node serves any run; RUN is an id, a name or "last".

POST   /detached-runs                          submit JSON lines, as for POST /evaluate; responds 202 with the status
GET    /detached-runs                          all statuses, newest first; ?limit=N prefers unfinished runs
GET    /detached-runs/RUN                      one status
GET    /detached-runs/RUN/result               JSON lines: {"status"}…, {"row"}…, then {"result"} or {"error"};
                                               before an optimization's error, {"best"} has its best state
POST   /detached-runs/RUN/cancel|pause|resume  resume accepts {"budget_usd": USD, "retry_failed": true, "prices": {…}}
POST   /detached-runs/RUN/delete               delete all copies
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Any, Required

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.run_warnings import listen_for_warnings
from meshnode.detached.api import RunHandle, RunStatus
from meshnode.errors import InvalidInput, MeshError, UnknownMethod
from meshnode.evaluation.options import DetachedOptions, EvaluationOptions
from meshnode.evaluation.request import EvaluationRequest
from meshnode.evaluation.results import EvaluationResult, plain, row_with_its_run
from meshnode.evaluation.stored_row import to_row, to_stored_row
from meshnode.gateway.http.request_body import decode_body, read_body
from meshnode.optimization.declaration import require_inline
from meshnode.optimization.history import KIND as OPTIMIZATION
from meshnode.optimization.options import OptimizationOptions, SelectionOptions
from meshnode.optimization.request import with_max_trials
from meshnode.optimization.results import OptimizationResult
from meshnode.programs.metric_labels import Labels
from meshnode.server.client_warnings import client_warnings
from meshnode.server.node_protocol import ServedNode
from meshnode.server.persistence_warning import persistence_warning
from meshnode.server.responses import error_body, json_response, to_json
from meshnode.server.routes import node_of
from meshnode.server.routes.evaluate import LineBody, decode_options, read_examples

STATUS_EVERY_S = 0.5  # without a change, the last status is repeated
CHUNK_BYTES = 64 << 10
# Clients may spell out defaults, also those of options that do not apply to their kind of run.
_DEFAULTS = msgspec.structs.asdict(EvaluationRequest()) | {"metric": None, "task_timeout_s": None}


class SubmitOptions(EvaluationOptions, DetachedOptions, total=False):
    """The first line of a submission. optimize: the options of `Node.optimize`, which make it an optimization.

    select: those of `Demos.select`, which make it a demo selection.
    """

    program: Required[str]
    metric: Required[str | list[str]]
    state: dict[str, Any] | None
    retry_failed: bool
    optimize: dict[str, Any] | None
    select: dict[str, Any] | None


class _ResumeBody(msgspec.Struct, forbid_unknown_fields=True):
    budget_usd: float | None = None
    budget: float | None = None
    retry_failed: bool = False
    prices: dict[str, tuple[float, float]] | None = None
    labels: Labels | None = None


async def list_runs(request: Request) -> Response:
    """Return all statuses, newest first."""
    if (limit := request.query_params.get("limit")) is not None and not (limit.isdecimal() and len(limit) < 10):
        raise InvalidInput("limit: give a number of runs")
    return json_response(await node_of(request).detached.list(None if limit is None else int(limit)))


async def submit_run(request: Request) -> Response:
    """Read a submission and respond with its status."""
    node = node_of(request)
    body = LineBody(request.receive)
    with listen_for_warnings(None, client_warnings(request.headers)):
        reading, work = asyncio.create_task(body.read()), asyncio.create_task(_upload(node, body))
        try:
            await asyncio.wait([reading, work], return_when=asyncio.FIRST_COMPLETED)
        finally:
            reading.cancel()
            work.cancel()
            await asyncio.wait([reading, work])
    if work.cancelled():
        raise InvalidInput("the client disconnected during the submission")
    status = msgspec.structs.asdict(await work.result().progress())
    return json_response(status | persistence_warning(node, "the run may not resume"), 202)


async def _upload(node: ServedNode, body: LineBody) -> RunHandle:
    options = decode_options(await anext(body.lines(), b""), SubmitOptions)
    program, search = options.pop("program"), options.pop("optimize", None)
    options = {name: value for name, value in options.items() if value != _DEFAULTS.get(name)}
    if (selection := options.pop("select", None)) is not None:
        if search is not None or selection.keys() & {"program", "train", "state", "self"}:
            raise InvalidInput("select: give program and state beside it, and leave out optimize")
        require_inline(SelectionOptions, selection)
        return await node.detached.select_demos(program, read_examples(body), **selection | options)
    if search is None:
        return await node.detached.evaluate(program, read_examples(body), **options)
    require_inline(OptimizationOptions, search)
    if misplaced := search.keys() & {"program", "examples", "state", "self"}:
        raise InvalidInput(f"optimize has no option {min(misplaced)!r}; leave it out")
    return await node.detached.optimize(program, read_examples(body), **with_max_trials(search | options))


async def get_status(request: Request) -> Response:
    """Return one run's status."""
    run = await node_of(request).detached.get(request.path_params["run"])
    return json_response(await run.progress())


async def control_run(request: Request) -> Response:
    """Cancel, pause, resume or delete a run."""
    run = await node_of(request).detached.get(request.path_params["run"])
    match request.path_params["action"]:
        case "cancel":
            await run.cancel()
        case "delete":
            await run.delete()
        case "pause":
            await run.pause()
        case "resume":
            content = await read_body(request, 32 << 10) or b"{}"
            body = decode_body(content, _ResumeBody, expected="{budget_usd, retry_failed, prices, labels}, or nothing")
            await run.resume(**msgspec.structs.asdict(body))
        case other:
            raise UnknownMethod(f"a run has no action {other!r}; use cancel, pause, resume or delete")
    return json_response(await run.progress())


async def stream_result(request: Request) -> Response:
    """Stream a run's status until it ends, then its rows and result."""
    node = node_of(request)
    run = await node.detached.get(request.path_params["run"])
    return StreamingResponse(_result_lines(node, run), media_type="application/x-ndjson")


async def _result_lines(node: ServedNode, run: RunHandle) -> AsyncIterator[bytes]:
    waiting = asyncio.create_task(run.wait(keep_results=False))
    try:
        async with aclosing(_statuses_until(run, waiting)) as statuses:
            async for status in statuses:
                if not node.serving:  # the client reconnects; an open stream would delay the shutdown
                    return
                yield to_json({"status": status}) + b"\n"
        result, chunk = waiting.result(), bytearray()
        if isinstance(result, EvaluationResult):
            async for finished in run.stored_rows():
                row = row_with_its_run(to_row(finished))
                if finished.score < 1:  # for the table of the worst rows
                    row["example"] = plain(to_stored_row(finished).example)
                chunk += to_json({"row": row}) + b"\n"
                if len(chunk) >= CHUNK_BYTES:
                    yield bytes(chunk)
                    chunk.clear()
        yield bytes(chunk) + to_json({"result": _summary_of(result)}) + b"\n"
    except MeshError as error:
        if not node.serving:  # the client reconnects, and must not take this for the run's error
            return
        with suppress(MeshError):
            async for line in _last_lines(run):
                yield to_json(line) + b"\n"
        yield to_json(error_body(error.code, str(error))) + b"\n"
    finally:
        waiting.cancel()


async def _statuses_until(run: RunHandle, end: asyncio.Task[Any]) -> AsyncGenerator[RunStatus]:
    """Yield each change of a run's status until a task is done."""
    updates, status = run.updates(), None
    change = asyncio.ensure_future(anext(updates))
    try:
        while True:
            await asyncio.wait([end, change], timeout=STATUS_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
            if end.done():
                return
            if change.done():
                status, change = change.result(), asyncio.ensure_future(anext(updates))
            if status is not None:
                yield status
    finally:
        change.cancel()
        await asyncio.gather(change, return_exceptions=True)
        await updates.aclose()


def _summary_of(result: object) -> Any:
    if isinstance(result, EvaluationResult):
        return result.summary()
    return result.to_json() if isinstance(result, OptimizationResult) else msgspec.to_builtins(result)


async def _last_lines(run: RunHandle) -> AsyncIterator[dict[str, Any]]:
    """Yield the status of a run that is not done until its work in flight has finished, and then its best state."""
    while (status := await run.progress()).is_stopping:
        yield {"status": status}
        await asyncio.sleep(STATUS_EVERY_S)
    yield {"status": status}
    if status.kind == OPTIMIZATION and (best := await run.best()) is not None:
        yield {"best": best}


ROUTES = [
    Route("/detached-runs", list_runs),
    Route("/detached-runs", submit_run, methods=["POST"]),
    Route("/detached-runs/{run}", get_status),
    Route("/detached-runs/{run}/result", stream_result),
    Route("/detached-runs/{run}/{action}", control_run, methods=["POST"]),
]
