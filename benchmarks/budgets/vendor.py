"""A stand-in for Anthropic's Messages API whose responses take time, obey `max_tokens` and are billed.

`python -m benchmarks.budgets.vendor` prints its URL. A prompt ends with the number of tokens that its answer has.
GET /bill returns the dollars and the number of responses that were cut short, and starts a new bill.
"""

import asyncio
import json
import re
from contextlib import suppress

INPUT_USD, OUTPUT_USD = 3e-6, 15e-6  # claude-sonnet-4-5
FIRST_TOKEN_S, TOKENS_PER_S, TOKENS_PER_EVENT = 1.5, 400, 50


def event(kind, **fields):
    data = f"event: {kind}\ndata: {json.dumps({'type': kind, **fields})}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(data), data)


def whole(writer, status, body):
    data = json.dumps(body).encode()
    writer.write(b"HTTP/1.1 %d X\r\ncontent-type: application/json\r\n" % status)
    writer.write(b"content-length: %d\r\n\r\n%s" % (len(data), data))


class Vendor:
    def __init__(self):
        self.usd, self.cut = 0.0, 0

    async def respond(self, request, writer):
        prompt = json.dumps(request["messages"])
        needed = int(re.findall(r"(\d+) tokens", prompt)[-1])
        tokens, usage = min(needed, request["max_tokens"]), {"input_tokens": len(prompt) // 4, "output_tokens": 1}
        self.usd += usage["input_tokens"] * INPUT_USD + tokens * OUTPUT_USD
        self.cut += tokens < needed
        message = {"id": "msg_1", "type": "message", "role": "assistant", "model": request["model"], "usage": usage}
        end = {"stop_reason": "end_turn" if tokens == needed else "max_tokens", "stop_sequence": None}
        await asyncio.sleep(FIRST_TOKEN_S)
        if request.get("stream"):
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
            writer.write(event("message_start", message={**message, "content": []}))
            writer.write(event("content_block_start", index=0, content_block={"type": "text", "text": ""}))
            for sent in range(0, tokens, TOKENS_PER_EVENT):
                await asyncio.sleep((count := min(TOKENS_PER_EVENT, tokens - sent)) / TOKENS_PER_S)
                writer.write(event("content_block_delta", index=0, delta={"type": "text_delta", "text": "a " * count}))
            writer.write(event("content_block_stop", index=0))
            writer.write(event("message_delta", delta=end, usage={"output_tokens": tokens}))
            writer.write(event("message_stop") + b"0\r\n\r\n")
        else:
            await asyncio.sleep(tokens / TOKENS_PER_S)
            usage["output_tokens"] = tokens
            whole(writer, 200, {**message, **end, "content": [{"type": "text", "text": "a " * tokens}]})

    async def serve(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                if head.startswith("POST"):
                    body = await reader.readexactly(int(re.search(r"(?i)content-length: *(\d+)", head)[1]))
                    await self.respond(json.loads(body), writer)
                elif head.startswith("GET /bill"):
                    whole(writer, 200, {"usd": self.usd, "cut": self.cut})
                    self.__init__()
                else:
                    whole(writer, 404, {})
        writer.close()


async def main():
    server = await asyncio.start_server(Vendor().serve, "127.0.0.1", 0, backlog=1024)
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
