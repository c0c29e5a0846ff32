"""Serves this node's status and spans to peers, for their dashboards and `meshnode tap`.

These handlers are registered at startup, independently of the HTTP server.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable
from typing import Any, ClassVar

import msgspec

from meshnode.core.tracing import Span
from meshnode.errors import InvalidInput
from meshnode.mesh import ChannelName, Request
from meshnode.server.node_protocol import ServedNode
from meshnode.server.status.node_reports import GetReport, encode_report
from meshnode.server.status.node_status import STATUS, GetNodeStatus, status_reporter

MAX_BUFFERED_SPANS = 1000  # spans buffered for a slow reader
BATCH_S = 0.1
BEAT_S = 5.0
MAX_FILTER = 256


class SpanBatch(msgspec.Struct, frozen=True):
    """Recently finished spans, and the number dropped."""

    spans: list[Span]
    dropped: int = 0


class Tap(Request[SpanBatch], array_like=True, frozen=True):
    """Request to stream the spans that match a filter."""

    command: ClassVar[str] = "mesh.observe.tap"
    channel: ClassVar[ChannelName] = "telemetry"
    reply: ClassVar[Any] = SpanBatch

    filter: str = ""


def matcher(text: str) -> Callable[[Span], bool]:
    """Build a span filter: each word of `text` must occur in the name, node, trace, error or `key=value`.

    `slow>0.1` selects spans longer than 0.1 s, and `error` selects failed spans. Raises InvalidInput.
    """
    if len(text) > MAX_FILTER:
        raise InvalidInput(f"filter: at most {MAX_FILTER} characters")
    words, slow, failed = [], 0.0, False
    for word in text.lower().split():
        if word == "error":
            failed = True
        elif word.startswith("slow>"):
            try:
                slow = float(word[5:])
            except ValueError:
                raise InvalidInput(f"filter {word!r}: expected seconds, as in slow>0.1") from None
        else:
            words.append(word)

    def matches(span: Span) -> bool:
        if span.seconds < slow or (failed and not span.error):
            return False
        haystack = " ".join(
            (span.name, span.node, span.trace, span.error, *(f"{k}={v}" for k, v in span.attributes.items()))
        )
        return all(word in haystack.lower() for word in words)

    return matches


def register_status_handlers(node: ServedNode) -> None:
    """Register the handlers for peers' status and span requests."""
    report = status_reporter(node)
    node.mesh.live.provide(STATUS, report)
    node.mesh.serve(GetNodeStatus, lambda _message, _caller: report())
    node.mesh.serve(GetReport, lambda message, _caller: encode_report(node, message.name))
    node.mesh.serve(Tap, lambda message, _caller: own_spans(node, matcher(message.filter)))


async def own_spans(node: ServedNode, matches: Callable[[Span], bool]) -> AsyncGenerator[SpanBatch]:
    """Yield batches of this node's new matching spans indefinitely."""
    waiting: deque[Span] = deque()
    dropped = 0
    arrived = asyncio.Event()

    def take(span: Span) -> None:
        nonlocal dropped
        if matches(span):
            if len(waiting) < MAX_BUFFERED_SPANS:
                waiting.append(span)
            else:
                dropped += 1
            arrived.set()

    stop = node.spans.listen(take) if node.spans is not None else lambda: None
    try:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    await arrived.wait()
            arrived.clear()
            batch, dropped_now, dropped = list(waiting), dropped, 0
            waiting.clear()
            yield SpanBatch(batch, dropped_now)  # empty batches act as heartbeats that detect a lost reader
            await asyncio.sleep(BATCH_S)
    finally:
        stop()
