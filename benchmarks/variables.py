"""Compares Redis-backed variables with plain redis-py on a private redis-server.

`python -m benchmarks.variables [RUNS]` compares SET with `variables.set` (which validates, versions, records history
and notifies watchers) and GET with a linearizable read. It also times cached reads.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import redis.asyncio as redis

import meshnode
from benchmarks.measure import Rate, drive, median
from tests.support.redis_server import RedisServer

COUNT = {1: 1500, 64: 15_000}


async def measure(runs: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder)).start()
        try:
            async with redis.Redis.from_url(server.url) as plain, meshnode.variables_at(server.url) as variables:
                await variables.register("t", float, 0.5, ge=0.0, le=1.0)
                arms: dict[str, Callable[[], Awaitable[object]]] = {
                    "redis-py SET": lambda: plain.set("t", "0.25"),
                    "variables.set": lambda: variables.set("t", 0.25),
                    "redis-py GET": lambda: plain.get("t"),
                    "variables.get, linearizable": lambda: variables.get("t", consistency="linearizable"),
                }
                for in_flight, count in COUNT.items():
                    found: dict[str, list[Rate]] = {name: [] for name in arms}
                    for _ in range(runs):
                        for name, call in arms.items():  # alternate, so that noise affects all arms
                            found[name].append(await drive(call, in_flight=in_flight, count=count))
                    print(f"\n{in_flight} in flight, median of {runs}")
                    for name, rates in found.items():
                        rate = median(rates)
                        times = f"p50 {rate.p50_us:7,.0f} us   p99 {rate.p99_us:7,.0f} us"
                        print(f"  {name:28} {rate.per_s:9,.0f}/s   {times}")
                start = time.perf_counter()
                for _ in range(100_000):
                    variables.peek("t")
                print(f"\nvariables.peek: {(time.perf_counter() - start) * 10:.2f} us")
        finally:
            server.stop()


def main() -> None:
    asyncio.run(measure(int(sys.argv[1]) if len(sys.argv) > 1 else 3))


if __name__ == "__main__":
    main()
