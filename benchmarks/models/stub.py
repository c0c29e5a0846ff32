"""A model server that responds immediately, so that only a gateway's overhead is measured.

`python -m benchmarks.models.stub` prints its address. A stream has `max_tokens` tokens, at `TOKENS_PER_S`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

import httptools

from meshnode.core.runtime.event_loop import run

TOKENS_PER_S = 30
MARKER = "^"  # occurs once in each token and nowhere else, so that clients can count tokens without parsing
_PHASES = 8  # streams take turns in groups, which needs one timer for all
_ID = {"id": "chatcmpl-6f1d2c0a9b8e47d3a5c4f0e1d2b3a495", "created": 1, "model": "small"}
_USAGE = {"prompt_tokens": 9, "completion_tokens": 9, "total_tokens": 18}


def json_response(value: Any, status: str = "200 OK") -> bytes:
    body = json.dumps(value)
    return f"HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


def _event(data: str) -> bytes:
    text = f"data: {data}\n\n".encode()
    return b"%x\r\n%b\r\n" % (len(text), text)


def _chunk(**fields: Any) -> bytes:
    return _event(json.dumps({**_ID, "object": "chat.completion.chunk", **fields}))


def _delta(delta: dict[str, str], reason: str | None = None) -> bytes:
    return _chunk(choices=[{"index": 0, "delta": delta, "logprobs": None, "finish_reason": reason}])


_CHOICE = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": f"hello there{MARKER}"}}
COMPLETION = json_response({**_ID, "object": "chat.completion", "choices": [_CHOICE], "usage": _USAGE})
_STREAM_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
_TOKEN = _delta({"content": f" token{MARKER}"})
_STREAM_END = _delta({}, "stop") + _chunk(choices=[], usage=_USAGE) + _event("[DONE]") + b"0\r\n\r\n"
#: What routers request before they use a server.
_PROBES = {
    b"/health": json_response({}),
    b"/version": json_response({"version": "0.11.0"}),
    b"/v1/models": json_response({"object": "list", "data": [{"id": "small", "object": "model", "owned_by": "vllm"}]}),
}


class ChatConnection(asyncio.Protocol):
    """A connection to a simulated vLLM server. `on_chat(transport, body)` writes the response to a chat request."""

    def __init__(self, on_chat: Callable[[asyncio.Transport, bytes], None]) -> None:
        self._on_chat = on_chat
        self._parser = httptools.HttpRequestParser(self)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self._transport.close()  # smg probes for gRPC

    def on_message_begin(self) -> None:
        self._path, self._body = b"", []

    def on_url(self, part: bytes) -> None:
        self._path += part

    def on_body(self, part: bytes) -> None:
        self._body.append(part)

    def on_message_complete(self) -> None:
        if self._path == b"/v1/chat/completions":
            self._on_chat(self._transport, b"".join(self._body))
        else:
            self._transport.write(_PROBES.get(self._path) or json_response({}, "404 Not Found"))


async def serve() -> None:
    loop = asyncio.get_running_loop()
    phases: list[dict[asyncio.Transport, int]] = [{} for _ in range(_PHASES)]  # tokens left, by stream
    tick = 0

    def on_chat(transport: asyncio.Transport, body: bytes) -> None:
        if len(body) < 1000 and b'"stream"' in body and (request := json.loads(body))["stream"]:
            transport.write(_STREAM_HEAD + _TOKEN)
            phases[tick % _PHASES][transport] = (request.get("max_tokens") or request["max_completion_tokens"]) - 1
        else:
            transport.write(COMPLETION)

    server = await loop.create_server(lambda: ChatConnection(on_chat), "127.0.0.1", 0, backlog=4096)
    print("{}:{}".format(*server.sockets[0].getsockname()), flush=True)
    started = loop.time()
    while True:
        await asyncio.sleep(started + (tick + 1) / (_PHASES * TOKENS_PER_S) - loop.time())
        tick += 1
        streams = phases[tick % _PHASES]
        for transport, left in list(streams.items()):
            if not transport.is_closing():
                transport.write(_TOKEN if left > 1 else _TOKEN + _STREAM_END)
            if left > 1 and not transport.is_closing():
                streams[transport] = left - 1
            else:
                del streams[transport]


if __name__ == "__main__":
    run(serve())
