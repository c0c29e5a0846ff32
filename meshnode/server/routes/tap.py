"""GET /tap: a live JSON lines stream of all nodes' spans and events.

Each node streams its spans over the telemetry channel only while a client is connected, and filters them before
sending. Spans that a slow client misses are dropped and counted.

    {"kind": "span", "name": …, "node": …, "trace": …, "id": …, "parent": …, "start_ns": …, "seconds": …, "error": …, …}
    {"kind": "event", "what": "member", "text": …}
    {"kind": "event", "what": "variable", "text": …, "missed": null | [first version, last version]}
    {"kind": "dropped", "node": …, "count": …}
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.tracing import Span
from meshnode.errors import MeshError
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import to_json
from meshnode.server.routes import node_of
from meshnode.server.status.peer_handlers import MAX_BUFFERED_SPANS, SpanBatch, Tap, matcher, own_spans

AGAIN_S = 1.0
STREAM_S = 3600.0


async def tap(request: Request) -> Response:
    """Stream all nodes' spans, merged with the events seen by this node."""
    wanted = request.query_params.get("filter", "")
    fits = matcher(wanted)
    if request.method == "HEAD":  # do not start an endless stream
        return Response(media_type="application/x-ndjson")
    return StreamingResponse(_merged(node_of(request), wanted, fits), media_type="application/x-ndjson")


async def _merged(node: ServedNode, wanted: str, fits: Callable[[Span], bool]) -> AsyncIterator[bytes]:
    lines: asyncio.Queue[bytes] = asyncio.Queue(MAX_BUFFERED_SPANS)
    loop = asyncio.get_running_loop()
    own = str(node.ready["node_id"])
    tasks = [
        loop.create_task(_put_spans(lines, own_spans(node, fits), str(node.ready["name"]))),
        loop.create_task(_put_members(node, lines)),
        loop.create_task(_put_variables(node, lines)),
    ]
    peers: dict[str, asyncio.Task[None]] = {}
    try:
        while True:
            for member in node.members():
                running = peers.get(member.node_id)
                if member.node_id != own and member.state == "alive" and (running is None or running.done()):
                    peers[member.node_id] = loop.create_task(
                        _put_peer(node, lines, member.node_id, member.name, wanted)
                    )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(AGAIN_S):
                    yield await lines.get()
                    continue
            yield b"\n"
    finally:
        for task in (*tasks, *peers.values()):
            task.cancel()
        await asyncio.gather(*tasks, *peers.values(), return_exceptions=True)


async def _put_peer(node: ServedNode, lines: asyncio.Queue[bytes], node_id: str, name: str, wanted: str) -> None:
    with contextlib.suppress(MeshError):
        await _put_spans(lines, node.mesh.stream(node_id, Tap(wanted), timeout_s=STREAM_S), name)
    await asyncio.sleep(AGAIN_S)


async def _put_spans(lines: asyncio.Queue[bytes], batches: AsyncIterator[SpanBatch], name: str) -> None:
    async for batch in batches:
        for span in batch.spans:
            await lines.put(_line("span", {field: getattr(span, field) for field in span.__struct_fields__}))
        if batch.dropped:
            await lines.put(_line("dropped", {"node": name, "count": batch.dropped}))


async def _put_members(node: ServedNode, lines: asyncio.Queue[bytes]) -> None:
    async for change in node.mesh.watch():
        if change.member.state != change.before:
            text = f"{change.member.name} is {change.member.state}"
            await lines.put(_line("event", {"what": "member", "text": text}))


async def _put_variables(node: ServedNode, lines: asyncio.Queue[bytes]) -> None:
    watch = node.variables.watch()
    try:
        async for change in watch:
            text = f"{change.name} {change.what}: {change.value!r} by {change.writer}"
            if change.missed is not None:
                first, last = change.missed
                text += f" (missed changes in versions {first} to {last})"
            await lines.put(_line("event", {"what": "variable", "text": text, "missed": change.missed}))
    finally:
        watch.close()


def _line(kind: str, value: dict[str, Any]) -> bytes:
    return to_json({"kind": kind, **value}) + b"\n"


ROUTES = [Route("/tap", tap)]
