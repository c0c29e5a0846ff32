"""POST /evaluate: full-duplex streaming of JSON lines.

The request's first line holds the options, and each further line one example. The response is `{"progress": …}` lines,
at most one per `PROGRESS_EVERY_S`, then `{"result": …}` or `{"error": {"code", "message"}}`. An error before the first
line also sets the HTTP status. Backpressure keeps memory bounded for any input size, and a client disconnect cancels
the evaluation. A line also has "warnings" if new ones have arisen; the result lists all of them.

`Prefer: rows=streamed` sends rows as `{"row": …}` lines in input order instead of in the result, so neither side
buffers them. `Prefer: keep=no` disables saving the run.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator
from functools import cache
from typing import Any, Required, get_args, get_origin, get_type_hints

import msgspec
from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import WARNINGS, listen_for_warnings
from meshnode.core.spill_buffer import SpillBuffer
from meshnode.core.text.json_text import from_json
from meshnode.errors import InvalidInput, MeshError, TooLarge, Unreachable
from meshnode.evaluation.options import EvaluationOptions
from meshnode.evaluation.results import Row, row_with_its_run
from meshnode.server.client_warnings import client_warnings
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import error_body, run_error_body, status_of, to_json
from meshnode.storage import default_url

MAX_LINE_BYTES = 16 * 1024 * 1024
QUEUED_CHUNKS = 4
PROGRESS_EVERY_S = 0.1
HEARTBEAT_S = 2.0
FINAL_WRITE_TIMEOUT_S = 1.0
BEHIND_BYTES = 1024 * 1024  # unsent row data above which reading examples pauses

log = get_logger("meshnode.http")


class Options(EvaluationOptions, total=False):
    """The first line of the request body.

    state: the program's state. keep: save this run in the node's run store. run: the id of a stored run to resume.
    """

    program: Required[str]
    metric: Required[str | list[str]]
    state: dict[str, Any] | None
    retry_failed: bool
    keep: bool
    run: str | None


class EvaluateEndpoint:
    """The route's ASGI app."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the evaluation until it finishes or the client disconnects."""
        body = LineBody(receive)
        reply = _Reply(send)
        loop = asyncio.get_running_loop()
        reading = loop.create_task(body.read(), name="evaluate-read")
        work = loop.create_task(self._evaluate(body, reply, scope), name="evaluate")
        progress = loop.create_task(reply.report(), name="evaluate-progress")
        tasks = [reading, work, progress]
        is_shutdown = False
        try:
            await asyncio.wait([reading, work], return_when=asyncio.FIRST_COMPLETED)
            if not work.done():
                log.info("evaluation cancelled: the client disconnected")
        except asyncio.CancelledError:  # the server is shutting down
            is_shutdown = True
        finally:
            # Stop all three tasks even on cancellation, so that none outlives the request.
            to_cancel = [progress, reading] if work.done() else tasks
            for task in to_cancel:
                task.cancel()
            await asyncio.wait(tasks)
        if not work.cancelled():
            await reply.finish(*await work)
        elif is_shutdown:
            error = Unreachable(f"{self._node.ready['name']} was stopped before the evaluation ended")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FINAL_WRITE_TIMEOUT_S):  # a stalled client must not delay shutdown
                    await reply.finish(status_of(error), error_body(error.code, str(error)))

    async def _evaluate(self, body: LineBody, reply: _Reply, scope: Scope) -> tuple[int, dict[str, Any]]:
        preferences = _preferences(scope)
        streamed = "rows=streamed" in preferences
        try:
            options = decode_options(await anext(body.lines(), b""), Options)
            if options.pop("keep", False):
                options["runs"] = default_url()
            if "keep=no" in preferences:
                options["keep"] = False
            if streamed:
                options |= {"keep_results": False, "on_row": reply.row}
            program, examples = options.pop("program"), read_examples(body, reply)
            with listen_for_warnings(reply.warn, client_warnings(Headers(scope=scope))):
                result = await self._node.evaluate(program, examples, on_progress=reply.note, **options)
        except MeshError as error:
            return status_of(error), run_error_body(error)
        except Exception as error:
            log.error("evaluation failed", error=repr(error), exc_info=error)
            message = f"{type(error).__name__} in the evaluation; see the node's log"
            return 500, {"error": {"code": "internal", "message": message}}
        payload = result.to_json() if hasattr(result, "to_json") else result
        if streamed and hasattr(result, "summary"):
            payload = result.summary()
        if streamed:
            payload.pop("results", None)
        return 200, {"result": payload}


class LineBody:
    """The request body as lines, read through a bounded queue."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue(QUEUED_CHUNKS)
        self._rest = bytearray()
        self._ready: list[bytes] = []
        self._ended = False

    async def read(self) -> None:
        """Feed the body into the queue. Returns when the client disconnects."""
        while True:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                return
            if message.get("body"):
                await self._chunks.put(message["body"])
            if not message.get("more_body", False):
                await self._chunks.put(None)

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield the remaining lines without newlines. A later call resumes where this one stopped."""
        while True:
            while self._ready:
                yield self._ready.pop()
            if self._ended:
                return
            chunk = await self._chunks.get()
            if chunk is None:
                self._ended = True
                self._ready = [bytes(self._rest)] if self._rest else []
                continue
            # Scan only the new chunk, because a long line spans hundreds of them.
            first, *others = chunk.split(b"\n")
            self._rest += first
            if others:
                self._ready = [*others[-2::-1], bytes(self._rest)]
                self._rest = bytearray(others[-1])
            if len(self._rest) > MAX_LINE_BYTES:
                raise TooLarge(f"a line exceeds {MAX_LINE_BYTES} bytes")


class _Reply:
    """Writes the JSON lines response, sending the headers with the first line."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._started = False
        self._lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._latest: Any = None
        self._warnings: deque[str] = deque()
        self._noted = asyncio.Event()
        self._rows = SpillBuffer[bytes](bytes, bytes)  # lines; all rows behind a slow one arrive at once
        self._unsent_bytes = 0
        self._caught_up = asyncio.Event()
        self._caught_up.set()

    def note(self, progress: Any) -> None:
        """Keep the latest progress; older ones not yet sent are dropped."""
        self._latest = progress
        self._noted.set()

    def warn(self, text: str) -> None:
        """Queue a warning for sending, from any thread."""
        self._warnings.append(text)
        self._loop.call_soon_threadsafe(self._noted.set)

    def row(self, row: Row) -> None:
        """Queue a row for sending."""
        self._rows.append(line := to_json({"row": row_with_its_run(row)}) + b"\n")
        self._unsent_bytes += len(line)
        self._noted.set()
        if self._unsent_bytes > BEHIND_BYTES:
            self._caught_up.clear()

    async def caught_up(self) -> None:
        """Wait until at most `BEHIND_BYTES` of rows are unsent."""
        await self._caught_up.wait()

    async def report(self) -> None:
        """Send throttled progress updates, repeating the last as a heartbeat to detect dead connections."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S):
                    await self._noted.wait()
            self._noted.clear()
            # Shielded: half a line would break the stream for the lines after it.
            await asyncio.shield(self._line(200, {"progress": self._latest}))
            if not self._rows:
                await asyncio.sleep(PROGRESS_EVERY_S)

    async def finish(self, status: int, last: dict[str, Any]) -> None:
        """Send the last line and end the response."""
        await self._line(status, last, more=False)

    async def _line(self, status: int, value: dict[str, Any], *, more: bool = True) -> None:
        async with self._lock:
            if not self._started:
                self._started = True
                content_type = b"application/x-ndjson" if status == 200 else b"application/json"
                await self._send(
                    {"type": "http.response.start", "status": status, "headers": [(b"content-type", content_type)]}
                )
            body = bytearray()
            for _ in range(len(self._rows)):
                body += (line := self._rows.take())
                self._unsent_bytes -= len(line)
                if len(body) > BEHIND_BYTES:
                    await self._send({"type": "http.response.body", "body": bytes(body), "more_body": True})
                    body.clear()
            while self._warnings:
                value.setdefault(WARNINGS, []).append(self._warnings.popleft())
            body += to_json(value) + b"\n"
            await self._send({"type": "http.response.body", "body": bytes(body), "more_body": more})
            if self._unsent_bytes <= BEHIND_BYTES:
                self._caught_up.set()


def _preferences(scope: Scope) -> frozenset[str]:
    """Parse the `Prefer` headers (RFC 7240)."""
    given = [value.decode("latin-1") for name, value in scope["headers"] if name.lower() == b"prefer"]
    return frozenset(part.strip().lower() for value in given for part in value.split(","))


def decode_options(line: bytes, declared: type) -> dict[str, Any]:
    """Decode a request's first line as a TypedDict, and return the options that are not null. Raises InvalidInput."""
    try:
        decoded: msgspec.Struct = from_json(line, strict_struct(declared))
    except UNDECODABLE as error:
        raise InvalidInput(f"line 1, the options: {error}; send at least {{program, metric}}") from None
    return {name: value for name, value in msgspec.structs.asdict(decoded).items() if value is not None}


@cache
def strict_struct(declared: Any, *, allows_null: bool = False) -> type[msgspec.Struct]:
    """Convert a TypedDict to a struct, which can reject unknown fields. allows_null: for any optional field."""
    fields = [
        (name, get_args(hint)[0])
        if get_origin(hint) is Required
        else (name, hint | None if allows_null else hint, None)
        for name, hint in get_type_hints(declared, include_extras=True).items()
    ]
    return msgspec.defstruct(declared.__name__, fields, kw_only=True, forbid_unknown_fields=True)


async def read_examples(body: LineBody, reply: _Reply | None = None) -> AsyncIterator[dict[str, Any]]:
    """Yield the examples that follow the options, pausing while the reply has a backlog."""
    number = 1
    async for line in body.lines():
        number += 1
        if reply is not None:
            await reply.caught_up()
        if not line.strip():
            continue
        try:
            yield from_json(line, dict[str, Any])
        except UNDECODABLE as error:
            raise InvalidInput(f"line {number}: {error}; each line must be one JSON object") from None
