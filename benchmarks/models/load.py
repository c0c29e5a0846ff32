"""A load generator for chat requests, cheap enough to share a core with the stub server."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any

import httptools

from benchmarks.models.stub import MARKER, TOKENS_PER_S
from benchmarks.models.systems import KEY, MODEL, PATH

_MARKER = MARKER.encode()
GRACE_S = 5.0  # a request fails if it is this late


def chat_request(contents: Iterable[str], **fields: Any) -> bytes:
    """Return an HTTP request for a conversation of alternating turns."""
    messages = [{"role": "assistant" if at % 2 else "user", "content": text} for at, text in enumerate(contents)]
    return messages_request(messages, **fields)


def messages_request(messages: list[dict[str, str]], **fields: Any) -> bytes:
    """Return an HTTP request for a chat completion."""
    body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": 50, **fields})
    head = f"POST {PATH} HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {KEY}\r\ncontent-type: application/json"
    return f"{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


@dataclass
class Results:
    """first_token_s has one entry per successful request. reads: socket reads that held tokens."""

    first_token_s: list[float] = field(default_factory=list)
    failed: int = 0
    tokens: int = 0
    reads: int = 0

    def first_token_ms(self, quantile: float) -> float:
        ordered = sorted(self.first_token_s) or [float("nan")]
        return 1000 * ordered[int(quantile * len(ordered))]


class Client(asyncio.Protocol):
    """A connection with one request at a time."""

    def __init__(self, results: Results) -> None:
        self._results = results
        self._parser = httptools.HttpResponseParser(self)
        self._status: asyncio.Future[int] | None = None

    async def send(self, request: bytes, tokens: int, started: float) -> None:
        """Send a request. Raises ConnectionError unless the response has status 200 and all its tokens."""
        self._tokens, self._first_at = 0, 0.0
        self._status = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        if await self._status != 200 or self._tokens != tokens:
            raise ConnectionError
        self._results.first_token_s.append(self._first_at - started)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if tokens := data.count(_MARKER):
            self._first_at = self._first_at or perf_counter()
            self._tokens += tokens
            self._results.tokens += tokens
            self._results.reads += 1
        self._parser.feed_data(data)

    def on_message_complete(self) -> None:
        self._finish(self._parser.get_status_code())

    def connection_lost(self, _: Exception | None) -> None:
        self._finish(0)

    def _finish(self, status: int) -> None:
        if self._status is not None and not self._status.done():
            self._status.set_result(status)


@asynccontextmanager
async def connect(address: str, results: Results) -> AsyncIterator[Client]:
    host, _, port = address.partition(":")
    transport, client = await asyncio.get_running_loop().create_connection(lambda: Client(results), host, int(port))
    try:
        yield client
    finally:
        transport.close()


async def _count_failures(clients: Iterable[Awaitable[None]], timeout_s: float) -> int:
    outcomes = await asyncio.gather(*(asyncio.wait_for(one, timeout_s) for one in clients), return_exceptions=True)
    return sum(outcome is not None for outcome in outcomes)


async def send_requests(address: str, request: bytes, in_flight: int, seconds: float) -> Results:
    """Repeat a request on `in_flight` connections."""
    results, deadline = Results(), perf_counter() + seconds

    async def repeat() -> None:
        async with connect(address, results) as client:
            while (started := perf_counter()) < deadline:
                await client.send(request, 1, started)

    results.failed = await _count_failures((repeat() for _ in range(in_flight)), seconds + GRACE_S)
    return results


async def read_streams(address: str, count: int, seconds: float) -> Results:
    """Read streams of `seconds` each, on new connections. They start over half that time, and so all overlap."""
    results, tokens = Results(), round(seconds * TOKENS_PER_S)

    async def read(number: int) -> None:
        request = chat_request([f"Write story {number}."], stream=True, max_tokens=tokens)
        await asyncio.sleep(seconds / 2 * number / count)
        started = perf_counter()
        async with connect(address, results) as client:
            await client.send(request, tokens, started)

    results.failed = await _count_failures(map(read, range(count)), 1.5 * seconds + GRACE_S)
    return results
