"""CPU time per request of the gateway's two HTTP transports, over plain HTTP to a stub in another process.

python -m benchmarks.models.http_clients [--requests 5000]
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import time
from urllib.parse import urlsplit

from meshnode.core.runtime.event_loop import run
from meshnode.models.http_client.httpx_transport import HttpxTransport
from meshnode.models.http_client.plain_transport import PlainTransport
from meshnode.models.http_client.pool import HttpTransport

BODY = b'{"model": "tiny", "messages": [{"role": "user", "content": "hello"}]}'


async def cpu_us(transport: HttpTransport, url: str, requests: int, concurrency: int) -> float:
    async def send(count: int) -> None:
        for _ in range(count):
            assert (await transport.request("POST", url, {}, BODY)).status == 200

    await asyncio.gather(*(send(2) for _ in range(concurrency)))  # open the connections
    each = max(1, requests // concurrency)
    started = time.process_time()
    await asyncio.gather(*(send(each) for _ in range(concurrency)))
    return (time.process_time() - started) / (each * concurrency) * 1e6


async def compare(base: str, requests: int) -> None:
    print("| transport | concurrency | CPU µs per request |\n|---|---|---|")
    for name, transport in (("plain", PlainTransport(urlsplit(base), 5)), ("httpx2", HttpxTransport(5))):
        for concurrency in (1, 64):
            cost = await cpu_us(transport, f"{base}/chat/completions", requests, concurrency)
            print(f"| {name} | {concurrency} | {cost:.0f} |")
        await transport.aclose()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=5000)
    requests = parser.parse_args().requests
    with subprocess.Popen([sys.executable, "-m", "benchmarks.models.stub"], stdout=subprocess.PIPE, text=True) as stub:
        try:
            run(compare(f"http://{stub.stdout.readline().strip()}/v1", requests))
        finally:
            stub.terminate()


if __name__ == "__main__":
    main()
