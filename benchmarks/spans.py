"""Measures tracing overhead by alternating runs with spans off and on.

    python -m benchmarks.spans

A client keeps 256 calls in flight to a server process. Prints the median throughput ratio of adjacent runs: 0.97 means
3 % overhead.
"""

from __future__ import annotations

import asyncio
import gc
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import meshnode
from meshnode.core.tracing import SpanRecorder

IN_FLIGHT = 256
ARM_S = 1.0
ROUNDS = 9


async def calls_per_cpu_s(node: meshnode.Node) -> float:
    """Return calls per CPU second of this process, which is insensitive to other load."""
    done = 0
    end = time.perf_counter() + ARM_S

    async def caller() -> None:
        nonlocal done
        while time.perf_counter() < end:
            await node.call("server", "echo", 1)
            done += 1

    gc.collect()
    began = time.process_time()
    await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
    return done / (time.process_time() - began)


async def measure(seed: str) -> None:
    async with meshnode.Node(meshnode.Config(port=0, http=False, role="client", seeds=(seed,))) as node:
        await calls_per_cpu_s(node)
        ratios, off, on = [], 0.0, 0.0
        for _ in range(ROUNDS):
            node.dispatch.spans = None
            off = await calls_per_cpu_s(node)
            spans = node.dispatch.spans = SpanRecorder("client")
            on = await calls_per_cpu_s(node)
            ratios.append(on / off)
        ordered = sorted(ratios)
        print(
            f"off {off:,.0f} calls per CPU second, on {on:,.0f}; on/off median {median(ratios):.3f}, "
            f"quartiles {ordered[2]:.3f} to {ordered[-3]:.3f}; {spans.counted} spans kept, {spans.skipped} skipped"
        )


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        ready = Path(folder) / "ready"
        command = [sys.executable, "-m", "meshnode", "start", "--name", "server", "--port", "0"]
        server = subprocess.Popen(
            [*command, "--app", "tests.e2e.app:app", "--ready-file", str(ready), "--log-level", "error"]
        )
        try:
            while not ready.exists():
                time.sleep(0.05)
            from meshnode.core.runtime.event_loop import run

            run(measure(json.loads(ready.read_text())["gossip"]))
        finally:
            server.terminate()
            server.wait(10)


if __name__ == "__main__":
    main()
