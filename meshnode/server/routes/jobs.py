"""Routes for jobs. Their status and control are those of detached runs.

POST /jobs                   a `JobRequest` as one JSON line, then the files' contents; responds 202 with the status
GET  /jobs/RUN               the outcome so far: exit code, replay and result files
GET  /jobs/RUN/log?offset=N  a piece of the output from a byte offset; a negative one counts from the end
GET  /jobs/RUN/files         the contents of all result files, concatenated in the order listed
GET  /jobs/RUN/files/PATH    one result file
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, TooLarge
from meshnode.jobs.request import JobRequest
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import BODY_SILENCE_S
from meshnode.server.responses import json_response

MAX_REQUEST_BYTES = 32 << 20
# A result is the job's own content, which a browser must not run in the dashboard's origin.
_DOWNLOAD = {"Content-Disposition": "attachment", "X-Content-Type-Options": "nosniff"}


def job_routes(node: ServedNode) -> list[Route]:
    """Return the routes to mount."""

    async def submit(request: Request) -> Response:
        body = _chunks(request)
        line = await anext(body)
        try:
            job = msgspec.json.decode(line, type=JobRequest)
        except UNDECODABLE as error:
            raise InvalidInput(f"line 1, the job: {error}; send at least {{command, project}}") from None
        return json_response(await (await node.jobs.submit_stream(job, body)).progress(), 202)

    async def result(request: Request) -> Response:
        job = await node.jobs.get(request.path_params["run"])
        return json_response(await job.stored.result())

    async def log(request: Request) -> Response:
        try:
            offset = int(request.query_params.get("offset", "0"))
        except ValueError:
            raise InvalidInput("offset must be an integer: the `next` of the previous response") from None
        job = await node.jobs.get(request.path_params["run"])
        is_active = await job.may_write()  # read first, so that no output is missed
        return json_response(
            {"run": job.id, "active": is_active, **msgspec.structs.asdict(await job.stored.log(offset))}
        )

    async def files(request: Request) -> Response:
        job, path = (await node.jobs.get(request.path_params["run"])).stored, request.path_params.get("path")
        content = job.result_contents() if path is None else await job.open_file(path)
        return StreamingResponse(content, media_type="application/octet-stream", headers=_DOWNLOAD)

    return [
        Route("/jobs", submit, methods=["POST"]),
        Route("/jobs/{run}", result),
        Route("/jobs/{run}/log", log),
        Route("/jobs/{run}/files", files),
        Route("/jobs/{run}/files/{path:path}", files),
    ]


async def _chunks(request: Request) -> AsyncIterator[bytes]:
    """Yield the body's first line, and then the rest as it arrives."""
    stream, line, is_first = request.stream(), bytearray(), True
    while True:
        try:
            data = await asyncio.wait_for(anext(stream, None), BODY_SILENCE_S)
        except (ClientDisconnect, TimeoutError):
            raise InvalidInput("the client stopped sending the job's files; submit it again") from None
        if is_first:
            head, newline, rest = (data or b"").partition(b"\n")
            line += head
            if len(line) > MAX_REQUEST_BYTES:
                raise TooLarge(f"a job's first line may have {MAX_REQUEST_BYTES >> 20} MiB; ship fewer files")
            if newline or data is None:
                is_first = False
                yield bytes(line)
                yield rest
        elif data is None:
            return
        else:
            yield data
