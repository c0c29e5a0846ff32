"""Sends different 1.5 kB prompts as fast as it can: `python load.py REQUESTS CONNECTIONS`."""

import asyncio
import json
import os
import re
import sys
import time
from urllib.parse import urlsplit

URL = urlsplit(os.environ["OPENAI_BASE_URL"])
HEAD = (
    f"POST {URL.path}/chat/completions HTTP/1.1\r\nhost: {URL.netloc}\r\ncontent-type: application/json\r\n"
    f"authorization: Bearer {os.environ['OPENAI_API_KEY']}\r\n"
)


async def send(numbers):
    reader, writer = await asyncio.open_connection(URL.hostname, URL.port)
    for number in numbers:
        messages = [{"role": "user", "content": f"Question {number}. " + "Some context. " * 100}]
        body = json.dumps({"model": "gpt-4o-mini", "messages": messages})
        writer.write(f"{HEAD}content-length: {len(body)}\r\n\r\n{body}".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        response = await reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
        assert head.startswith(b"HTTP/1.1 200"), response
    writer.close()


async def main(requests, connections):
    print("started", flush=True)
    began, numbers = time.monotonic(), iter(range(requests))
    await asyncio.gather(*(send(numbers) for _ in range(connections)))
    print(f"took {time.monotonic() - began:.3f} s")


asyncio.run(main(*map(int, sys.argv[1:])))
