"""A model server that responds immediately, so that only proxy overhead is measured.

`python -m benchmarks.models.stub` prints its address. A streamed response lasts 5 ms.
"""

from __future__ import annotations

import asyncio
import json

from meshnode.core.runtime.event_loop import run

CHOICE = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hello there"}}
USAGE = {"prompt_tokens": 9, "completion_tokens": 9, "total_tokens": 18}
HEAD = {"id": "1", "created": 1, "model": "tiny"}
WHOLE = json.dumps({**HEAD, "object": "chat.completion", "choices": [CHOICE], "usage": USAGE}).encode()
ANSWER = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(WHOLE), WHOLE)


def chunk(delta: dict[str, str], reason: str | None = None) -> bytes:
    choice = {"index": 0, "delta": delta, "finish_reason": reason}
    return event(json.dumps({**HEAD, "object": "chat.completion.chunk", "choices": [choice]}))


def event(data: str) -> bytes:
    text = f"data: {data}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(text), text)


BEGINS = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n" + chunk(
    {"role": "assistant", "content": "hello"}
)
ENDS = chunk({"content": " there"}) + chunk({}, "stop") + event("[DONE]") + b"0\r\n\r\n"


class Answering(asyncio.Protocol):
    """One connection. To stay cheap, it parses only enough HTTP to find the end of a request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._request = b""

    def data_received(self, data: bytes) -> None:
        self._request += data
        head, blank, body = self._request.partition(b"\r\n\r\n")
        length = head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0]
        if not blank or len(body) < int(length or 0):
            return
        self._request = b""
        write = self._transport.write  # type: ignore[attr-defined] # it is one that writes
        if b'"stream":true' in body.replace(b" ", b""):
            write(BEGINS)
            asyncio.get_running_loop().call_later(0.005, write, ENDS)
        else:
            write(ANSWER)


async def serve() -> None:
    server = await asyncio.get_running_loop().create_server(Answering, "127.0.0.1", 0)
    print("{}:{}".format(*server.sockets[0].getsockname()), flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    run(serve())
