"""A stand-in for the APIs of OpenAI, Anthropic and Gemini whose responses take time, obey limits and are billed.

`python -m benchmarks.budgets.vendor` prints its URL; a test uses `async with Vendor() as vendor`. A prompt names the
length of its answer, as in "200 tokens". A request with tools gets a tool call.
GET /bill returns the dollars and the number of responses that were cut short, and starts a new bill.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import time
from contextlib import suppress
from dataclasses import dataclass

from benchmarks.budgets.api_formats import Generation, Json, format_of

INPUT_USD, OUTPUT_USD = 3e-6, 15e-6  # claude-sonnet-4-5
FIRST_TOKEN_S, TOKENS_PER_S, TOKENS_PER_EVENT = 1.5, 400, 50


@dataclass
class Vendor:
    """The server. Its settings may change while it runs.

    context_tokens: the most that a prompt and its output limit may add up to.
    hides_cut_tool_calls: report a tool call that the limit has cut as complete, as vLLM does.
    While `may_finish` is clear, whole responses wait, and streams pause after their first piece of output.
    """

    first_token_s: float = FIRST_TOKEN_S
    tokens_per_s: float = TOKENS_PER_S
    context_tokens: float = math.inf
    tokens_per_minute: float = math.inf
    hides_cut_tool_calls: bool = False
    input_usd: float = INPUT_USD
    output_usd: float = OUTPUT_USD

    def __post_init__(self) -> None:
        self.url = ""
        self.in_flight = 0
        self.may_finish = asyncio.Event()
        self.may_finish.set()
        self._connections: set[asyncio.Task[None]] = set()
        self.reset()

    def reset(self) -> None:
        """Start a new bill, and forget all requests."""
        self.requests: list[Generation] = []  # including the rejected ones
        self.input_tokens = 0
        self.output_tokens = 0
        self.cut = 0
        self._counted: list[tuple[float, int]] = []  # (time, tokens)

    @property
    def usd(self) -> float:
        """The bill. A stream counts as far as it was sent, and a whole response even if its client has left."""
        return self.input_tokens * self.input_usd + self.output_tokens * self.output_usd

    @property
    def rate_tokens(self) -> int:
        """All tokens that have counted against the rate limit."""
        return sum(tokens for _, tokens in self._counted)

    async def __aenter__(self) -> Vendor:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, backlog=1024)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)
        await self._server.wait_closed()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(lambda _: writer.close())
        task.add_done_callback(self._connections.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                path = head.split()[1].partition("?")[0]
                length = re.search(r"(?i)content-length: *(\d+)", head)
                body = await reader.readexactly(int(length[1]) if length else 0)
                api_format = format_of(path)
                if api_format is not None and body:
                    request = api_format(path, json.loads(body), hides_cut_tool_calls=self.hides_cut_tool_calls)
                    await self._respond(request, reader, writer)
                elif path == "/bill":
                    _write_json(writer, 200, {"usd": self.usd, "cut": self.cut})
                    self.reset()
                else:
                    _write_json(writer, 404, {})

    async def _respond(self, request: Generation, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests.append(request)
        rejection = self._rejection(request)
        if rejection is not None:
            _write_json(writer, rejection[0], request.error(*rejection))
            return
        self._counted.append((time.monotonic(), request.rate_tokens))
        self.input_tokens += request.input_tokens
        self.cut += request.is_cut
        self.in_flight += 1
        try:
            if request.is_stream:
                await self._stream(request, reader, writer)
            else:
                self.output_tokens += request.output_tokens
                await asyncio.sleep(self.first_token_s + request.output_tokens / self.tokens_per_s)
                await self.may_finish.wait()
                _write_json(writer, 200, request.whole())
        finally:
            self.in_flight -= 1

    def _rejection(self, request: Generation) -> tuple[int, str] | None:
        """Return the status and message for a request that exceeds a limit. Like OpenAI's, none names a field."""
        completion = request.limit or 0
        if request.input_tokens + completion > self.context_tokens:
            return 400, (
                f"This model's maximum context length is {self.context_tokens} tokens. However, you requested "
                f"{request.input_tokens + completion} tokens ({request.input_tokens} in the messages, {completion} in "
                "the completion). Please reduce the length of the messages or completion."
            )
        rate_limit = f"for {request.model} on tokens per min (TPM): Limit {self.tokens_per_minute}"
        if request.rate_tokens > self.tokens_per_minute:
            return 429, f"Request too large {rate_limit}, Requested {request.rate_tokens}."
        since_s = time.monotonic() - 60
        used = sum(tokens for at_s, tokens in self._counted if at_s > since_s)
        if used + request.rate_tokens > self.tokens_per_minute:
            return 429, f"Rate limit reached {rate_limit}, Used {used}, Requested {request.rate_tokens}."
        return None

    async def _stream(self, request: Generation, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def generate() -> None:
            await asyncio.sleep(self.first_token_s)
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
            _write_chunk(writer, request.opening())
            for sent in range(0, request.output_tokens, TOKENS_PER_EVENT):
                tokens = request.tokens[sent : sent + TOKENS_PER_EVENT]
                await asyncio.sleep(len(tokens) / self.tokens_per_s)
                _write_chunk(writer, request.delta("".join(tokens)))
                self.output_tokens += len(tokens)
                await self.may_finish.wait()

        generating = asyncio.create_task(generate())
        disconnected = asyncio.create_task(reader.read(1))  # a client sends nothing more before the stream's end
        try:
            await asyncio.wait((generating, disconnected), return_when=asyncio.FIRST_COMPLETED)
        finally:
            generating.cancel()
            disconnected.cancel()
            await asyncio.gather(generating, disconnected, return_exceptions=True)
        if not disconnected.cancelled():
            raise ConnectionResetError
        generating.result()
        _write_chunk(writer, request.closing())
        writer.write(b"0\r\n\r\n")


def _write_chunk(writer: asyncio.StreamWriter, text: str) -> None:
    if text:
        data = text.encode()
        writer.write(b"%x\r\n%s\r\n" % (len(data), data))


def _write_json(writer: asyncio.StreamWriter, status: int, body: Json) -> None:
    data = json.dumps(body).encode()
    writer.write(b"HTTP/1.1 %d X\r\ncontent-type: application/json\r\n" % status)
    writer.write(b"content-length: %d\r\n\r\n%s" % (len(data), data))


async def main() -> None:
    async with Vendor() as vendor:
        print(vendor.url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
