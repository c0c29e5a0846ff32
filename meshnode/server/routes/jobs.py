"""Routes for jobs. Their status and control are those of detached runs.

POST /jobs                   a `JobRequest` as one JSON line, then the files' contents; responds 202 with the status
POST /jobs/RUN/check-reuse   the run that `reuse` would mean, and why its responses would not be replayed
GET  /jobs/RUN               the outcome so far: exit code, replay and result files
GET  /jobs/RUN/log?offset=N  a piece of the output from a byte offset; a negative one counts from the end
GET  /jobs/RUN/log.txt       all of the output so far
GET  /jobs/RUN/files         the contents of all result files, concatenated in the order listed
GET  /jobs/RUN/files/PATH    one result file

An error late in a large download can only end the connection. With `?verify=true`, the two routes for files read the
contents without sending them, and respond with that error, if any.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.errors import InvalidInput, TooLarge
from meshnode.gateway.http.request_body import BODY_SILENCE_S, parse_body
from meshnode.jobs.request import HIDDEN_HEADER, JobRequest
from meshnode.server.client_warnings import client_warnings
from meshnode.server.responses import json_response
from meshnode.server.routes import Download, node_of

MAX_REQUEST_BYTES = 32 << 20
READ_AHEAD_BYTES = 8 << 20
# A result is the job's own content, which a browser must not run in the dashboard's origin.
_DOWNLOAD = {"Content-Disposition": "attachment", "X-Content-Type-Options": "nosniff"}


async def submit_job(request: Request) -> Response:
    """Submit a job with its files."""
    with listen_for_warnings(None, client_warnings(request.headers)):
        handle = await node_of(request).jobs.submit_stream(*await read_job(request))
    return json_response(await handle.progress(), 202)


async def read_job(request: Request) -> tuple[JobRequest, AsyncIterator[bytes]]:
    """Return a submission's first line, and the stream of its files. Raises InvalidInput or TooLarge."""
    body = _chunks(request)
    line = await anext(body)
    try:
        job = msgspec.json.decode(line, type=JobRequest)
    except UNDECODABLE as error:
        raise InvalidInput(f"line 1, the job: {error}; send at least {{command, project}}") from None
    try:
        hidden = msgspec.json.decode(request.headers.get(HIDDEN_HEADER, "[]"), type=list[str])
    except UNDECODABLE:
        raise InvalidInput(f"the header {HIDDEN_HEADER} is invalid; send a JSON list of strings") from None
    return msgspec.structs.replace(job, submitters_secrets=list(filter(None, job.submitters_secrets + hidden))), body


class _ReuseCheck(msgspec.Struct, forbid_unknown_fields=True):
    """folder: the submitter's. variables: the job's base URLs."""

    folder: str = ""
    variables: dict[str, str] = {}


async def check_reuse(request: Request) -> Response:
    """Return what it would mean for a new job to reuse a run."""
    body = await parse_body(request, _ReuseCheck, 32 << 10)
    jobs = node_of(request).jobs
    return json_response(await jobs.check_reuse(request.path_params["run"], body.folder, body.variables))


async def get_result(request: Request) -> Response:
    """Return a job's outcome so far."""
    job = await node_of(request).jobs.get(request.path_params["run"])
    return json_response(await job.stored.result())


async def get_log(request: Request) -> Response:
    """Return a piece of a job's output."""
    try:
        offset = int(request.query_params.get("offset", "0"))
    except ValueError:
        raise InvalidInput("offset must be an integer: the `next` of the previous response") from None
    job = await node_of(request).jobs.get(request.path_params["run"])
    is_active = await job.may_write()  # read first, so that no output is missed
    return json_response({"run": job.id, "active": is_active, **msgspec.structs.asdict(await job.stored.log(offset))})


async def download_log(request: Request) -> Response:
    """Stream a job's whole output as text."""
    job = await node_of(request).jobs.get(request.path_params["run"])
    return await _download((text.encode() async for text in job.logs()), "text/plain")


async def get_files(request: Request) -> Response:
    """Stream one result file, or all of them."""
    job, path = (await node_of(request).jobs.get(request.path_params["run"])).stored, request.path_params.get("path")
    content = job.result_contents() if path is None else await job.open_file(path)
    if request.query_params.get("verify") == "true":
        async for _ in content:
            pass
        return json_response({"intact": True})
    return await _download(content, "application/octet-stream")


async def _download(content: AsyncIterator[bytes], media_type: str) -> Response:
    """Read the beginning of the content before responding, so that damage there gets an error response."""
    head = bytearray()
    async for data in content:
        head += data
        if len(head) >= READ_AHEAD_BYTES:
            break

    async def body() -> AsyncIterator[bytes]:
        yield bytes(head)
        head.clear()
        async for data in content:
            yield data

    return Download(body(), media_type=media_type, headers=_DOWNLOAD)


async def _chunks(request: Request) -> AsyncIterator[bytes]:
    """Yield the body's first line, and then the rest as it arrives."""
    stream, line, is_first = request.stream(), bytearray(), True
    while True:
        try:
            data = await asyncio.wait_for(anext(stream, None), BODY_SILENCE_S)
        except ClientDisconnect, TimeoutError:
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


ROUTES = [
    Route("/jobs", submit_job, methods=["POST"]),
    Route("/jobs/{run}", get_result),
    Route("/jobs/{run}/check-reuse", check_reuse, methods=["POST"]),
    Route("/jobs/{run}/log", get_log),
    Route("/jobs/{run}/log.txt", download_log),
    Route("/jobs/{run}/files", get_files),
    Route("/jobs/{run}/files/{path:path}", get_files),
]
