"""A scripted model server on a real socket, which records the requests it receives.

async with Stub(completion("hello")) as stub: ...       # every request gets this response
async with Stub(silence, completion("hello")): ...      # used in order; the last one repeats
"""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from tests.support.listeners import stop_listening


@dataclass
class RecordedRequest:
    """A received request. `gone` is set if the client disconnects before the response is complete."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    gone: asyncio.Event
    source: str = ""  # the client's IP address

    @property
    def json(self) -> Any:
        return json.loads(self.body)


Write = Callable[[bytes], Awaitable[None]]
StubHandler = Callable[[RecordedRequest, Write], Awaitable[None]]  # writes a complete or partial HTTP response


class Stub:
    """keeps_alive: False for a client that nobody closes, whose pooled sockets would be reported in a later test."""

    def __init__(
        self, *handlers: StubHandler, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1", keeps_alive=True
    ) -> None:
        self._keeps_alive = keeps_alive
        self._handlers = list(handlers)
        self._tls = tls
        self._host = host
        self.asked: list[RecordedRequest] = []
        self.models: list[dict[str, Any]] | None = []  # the model list; None leaves its requests to the handlers
        self.connections = 0
        self.in_flight = self.most_in_flight = 0
        self.port = 0

    @property
    def base(self) -> str:
        return f"http{'s' if self._tls else ''}://{self._host}:{self.port}/v1"

    def answer_by(self, *handlers: StubHandler) -> None:
        self._handlers = list(handlers)

    async def __aenter__(self) -> Stub:
        self._server = await asyncio.start_server(self._serve, self._host, self.port, ssl=self._tls)
        self.port = self._server.sockets[0].getsockname()[1]
        self._writers: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.die()

    async def die(self) -> None:
        """Simulate a crash: stop listening and abort all connections."""
        await stop_listening(self._server)
        for writer in self._writers.values():
            writer.transport.abort()
        lines = list(self._writers)
        for line in lines:
            line.cancel()
        await asyncio.gather(*lines, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = asyncio.current_task()
        assert line is not None
        self._writers[line] = writer
        self.connections += 1
        try:
            while await self._serve_one(reader, writer):
                pass
        except asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError:
            pass
        finally:
            del self._writers[line]
            writer.close()

    async def _serve_one(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        request_line, *lines = head.strip().split("\r\n")
        method, path, _ = request_line.split(" ")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        body = await reader.readexactly(int(headers.get("content-length", "0")))
        if method == "GET" and self.models is not None and path.partition("?")[0].endswith(("/models", "/props")):
            text = json.dumps({"object": "list", "data": self.models}).encode()
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(text), text))
            return True
        recorded = RecordedRequest(method, path, headers, body, asyncio.Event(), writer.get_extra_info("peername")[0])
        self.asked.append(recorded)
        handler = self._handlers.pop(0) if len(self._handlers) > 1 else self._handlers[0]

        async def write(text: bytes) -> None:
            if not self._keeps_alive and text.startswith(b"HTTP/1.1 "):
                text = text.replace(b"\r\n", b"\r\nconnection: close\r\n", 1)
            writer.write(text)
            await writer.drain()

        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        responding = asyncio.ensure_future(handler(recorded, write))
        gone = asyncio.ensure_future(reader.read(1))  # a waiting client sends nothing, so this detects EOF
        try:
            await asyncio.wait([responding, gone], return_when=asyncio.FIRST_COMPLETED)
            if not responding.done():
                recorded.gone.set()
                return False
            await responding
            return not writer.is_closing()
        finally:
            self.in_flight -= 1
            responding.cancel()
            gone.cancel()
            await asyncio.wait([responding, gone])


def raw(text: bytes, *, then_close: bool = False) -> StubHandler:
    """Respond with raw bytes."""

    async def handler(_: RecordedRequest, write: Write) -> None:
        await write(text)
        if then_close:
            raise ConnectionError

    return handler


def whole(status: int, body: bytes | Mapping[str, Any], headers: Mapping[str, str] | None = None) -> StubHandler:
    """Respond with a fixed-length body, JSON unless `headers` override it."""
    text = body if isinstance(body, bytes) else json.dumps(body).encode()
    all_headers = {"content-type": "application/json", "content-length": str(len(text)), **(headers or {})}
    return raw(f"HTTP/1.1 {status} X\r\n".encode() + _lines(all_headers) + b"\r\n" + text)


def events(*data: Any, pause_s: float = 0.0, end: bytes = b"0\r\n\r\n") -> StubHandler:
    """Respond with server-sent events; strings are sent verbatim. `end=b""` disconnects mid-stream."""

    async def handler(_: RecordedRequest, write: Write) -> None:
        head = {"content-type": "text/event-stream; charset=utf-8", "transfer-encoding": "chunked"}
        await write(b"HTTP/1.1 200 OK\r\n" + _lines(head) + b"\r\n")
        for one in data:
            text = f"data: {one if isinstance(one, str) else json.dumps(one)}\n\n".encode()
            await write(f"{len(text):x}\r\n".encode() + text + b"\r\n")
            await asyncio.sleep(pause_s)
        if not end:
            raise ConnectionError
        await write(end)

    return handler


async def silence(_: RecordedRequest, __: Write) -> None:
    """Never respond."""
    await asyncio.Event().wait()


USAGE = {"prompt_tokens": 9, "completion_tokens": 2, "total_tokens": 11, "prompt_tokens_details": {"cached_tokens": 4}}


def completion(text: str, **fields: Any) -> StubHandler:
    """Respond with a chat completion."""
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}
    body = {"id": "c1", "object": "chat.completion", "created": 1, "model": "tiny", "choices": [choice], "usage": USAGE}
    return whole(200, {**body, **fields})


def chunk(text: str | None = None, **fields: Any) -> dict[str, Any]:
    """Build a chat completion chunk."""
    delta = {} if text is None else {"content": text}
    choice = {"index": 0, "delta": delta, "finish_reason": "stop" if text is None else None}
    return {"id": "c1", "object": "chat.completion.chunk", "created": 1, "model": "tiny", "choices": [choice], **fields}


def streamed(*words: str, pause_s: float = 0.0) -> StubHandler:
    """Respond with a streamed chat completion, including usage if requested."""

    async def handler(request: RecordedRequest, write: Write) -> None:
        include_usage = (request.json.get("stream_options") or {}).get("include_usage")
        last = [{**chunk(), "choices": [], "usage": USAGE}] if include_usage else []
        await events(*map(chunk, words), chunk(), *last, "[DONE]", pause_s=pause_s)(request, write)

    return handler


def chat_handler(*words: str) -> StubHandler:
    """Respond with a streamed or buffered chat completion, as requested."""

    async def handler(request: RecordedRequest, write: Write) -> None:
        await (streamed(*words) if request.json.get("stream") else completion("".join(words)))(request, write)

    return handler


def _lines(headers: Mapping[str, str]) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode()


def slow(text: str, pause_s: float) -> Callable[[RecordedRequest, Callable[[bytes], Awaitable[None]]], Awaitable[None]]:
    async def answer(asked: RecordedRequest, write: Callable[[bytes], Awaitable[None]]) -> None:
        await asyncio.sleep(pause_s)
        await completion(text)(asked, write)

    return answer
