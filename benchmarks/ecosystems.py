"""Compares a coordinator that calls N roles with a single program.

`python -m benchmarks.ecosystems [ROUNDS]` alternates them on one node (3 rounds by default). Roles do no work, so the
result is their overhead. It also measures the recovery time of a killed role.
"""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import sys
import time
from typing import Any

import uvloop

import meshnode
from benchmarks.measure import Rate, StealMeter, drive, median, quiet
from meshnode.workers.process_stats import read_process_stats

app = meshnode.App()
CALLS = {1: 200, 16: 600}  # in flight: calls a run
ASKED = (1, 4)


def nothing(inputs: Any) -> dict[str, Any]:
    return dict(inputs)


@app.program("alone")
def alone() -> Any:
    return nothing


def asking(count: int) -> Any:
    async def ask(inputs: Any, session: Any) -> dict[str, Any]:
        for _ in range(count):
            inputs = await session.roles.helper(**inputs)
        return dict(inputs)

    return ask


for count in ASKED:
    app.add(meshnode.ecosystem(f"asks_{count}", coordinator=asking(count), helper=nothing))


def node() -> meshnode.Node:
    return meshnode.Node(meshnode.Config(port=0, http=False), app=app)


async def once(program: str, in_flight: int, calls: int) -> Rate:
    async with node() as here:
        inputs = {"text": "x" * 64}
        return await drive(lambda: here.ecosystems.call(program, inputs), in_flight=in_flight, count=calls, warm_up=20)


async def back_after_a_kill() -> tuple[float, float]:
    """Seconds until a killed role answers again, and the memory that a role takes, in MiB."""
    async with node() as here:
        await here.ecosystems.call("asks_1", {})
        helper = next(one for one in here.ecosystems.describe() if one["role"] == "asks_1.helper")
        vitals = read_process_stats(helper["pids"][0])
        os.kill(helper["pids"][0], signal.SIGKILL)
        began = time.perf_counter()
        await asyncio.sleep(0)
        await here.ecosystems.call("asks_1", {})
        return time.perf_counter() - began, (vitals.rss_bytes if vitals is not None else 0) / 2**20


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 3
    stolen = StealMeter()
    for in_flight, calls in CALLS.items():
        runs: dict[str, list[Rate]] = {"alone": [], **{f"asks_{count}": [] for count in ASKED}}
        for _ in range(rounds):
            for program, taken in runs.items():
                with quiet():
                    taken.append(uvloop.run(once(program, in_flight, calls)))
        print(f"\n{in_flight} in flight, median of {rounds} alternated runs")
        for program, taken in runs.items():
            rate = median(taken)
            print(f"  {program:<8} {rate.per_s:>7,.0f}/s   p50 {rate.p50_us / 1000:>6.2f} ms", flush=True)
    with quiet():
        found = [uvloop.run(back_after_a_kill()) for _ in range(rounds)]
    seconds, memory = (statistics.median(each) for each in zip(*found, strict=True))
    print(f"\na killed role answers again after {seconds:.2f} s; one takes {memory:.0f} MiB.{stolen.summary()}")


if __name__ == "__main__":
    main()
