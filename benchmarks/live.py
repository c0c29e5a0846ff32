"""Measures the time from a change on one node until another node shows it, beside a gossip event.

    python -m benchmarks.live [ROUNDS]

Three nodes share this process, and thus a clock, but talk over TCP with the default gossip profile. Changes come at
random times, about a fifth of a second apart. The target is 100 ms.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import median

from tests.e2e.live_mesh import LiveMesh, live_mesh
from tests.support.waiting import until

TARGET_S = 0.1
BASELINE = "gossip event (baseline)"


async def time_until(conditions: dict[str, Callable[[], object]], times: dict[str, list[float]]) -> None:
    """Record how long each condition takes to become true."""
    began, waiting = time.perf_counter(), dict(conditions)
    async with asyncio.timeout(30):
        while waiting:
            await asyncio.sleep(0.001)
            for name in [name for name, condition in waiting.items() if condition()]:
                times[name].append(time.perf_counter() - began)
                del waiting[name]
    await asyncio.sleep(random.uniform(0.1, 0.3))


async def measure(mesh: LiveMesh, rounds: int) -> dict[str, list[float]]:
    times: dict[str, list[float]] = defaultdict(list)
    events: list[int] = []
    mesh.viewer.events.on_event("n", lambda number, _: events.append(number))
    shared, direct = mesh.viewer.live.subscribe("n"), mesh.viewer.live.subscribe("n", node="worker")
    mesh.worker.live.publish("n", 0)
    mesh.open_dashboard()
    await until(lambda: shared.latest() and direct.latest() and mesh.dashboard, "the subscriptions")

    async def app_value(number: int) -> None:
        mesh.worker.events.send("n", number)
        mesh.worker.live.publish("n", number)
        conditions: dict[str, Callable[[], object]] = {
            BASELINE: lambda: number in events,
            "app value, from one node": lambda: direct.latest()[0].value == number,
            "app value, from any node": lambda: shared.latest()[0].value == number,
        }
        await time_until(conditions, times)

    async def endpoint_load() -> None:
        mesh.responses.release()
        await mesh.viewer.models.chat("m", "keeps the viewer watching")
        await time_until({"": lambda: mesh.routed_load() == mesh.shown("models", "in_flight") == 0}, defaultdict(list))
        request = mesh.spawn(mesh.other.models.chat("m", "hello"))
        conditions: dict[str, Callable[[], object]] = {
            "endpoint load, in routing": mesh.routed_load,
            "endpoint load, on the dashboard": lambda: mesh.shown("models", "in_flight"),
        }
        await time_until(conditions, times)
        mesh.responses.release()
        await request

    async def busy_slot() -> None:
        run = mesh.spawn(mesh.worker.evaluate("gated", [{"answer": "yes"}], metric="exact"))
        await time_until({"": lambda: mesh.shown("members", "busy", name="worker")}, defaultdict(list))
        mesh.finish_row()
        await time_until(
            {"free slot, on the dashboard": lambda: not mesh.shown("members", "busy", name="worker")}, times
        )
        await run

    async def row(done: int) -> None:
        mesh.finish_row()
        conditions: dict[str, Callable[[], object]] = {
            "finished row, in `runs wait`": lambda: mesh.waiting["status"]["done"] == done,
            "finished row, on the dashboard": lambda: mesh.shown("evaluations", "done", state="running") == done,
        }
        await time_until(conditions, times)

    for number in range(1, rounds + 1):
        await app_value(number)
        await endpoint_load()
        await busy_slot()
    await mesh.start_run(rows=rounds + 1)
    for done in range(1, rounds + 1):
        await row(done)
    return times


async def main(rounds: int) -> int:
    with tempfile.TemporaryDirectory() as folder:
        async with live_mesh(Path(folder), gossip_profile="lan") as mesh:
            times = await measure(mesh, rounds)
    print("| change | median | slowest | median against gossip |\n|---|---|---|---|")
    for name, seconds in sorted(times.items()):
        ratio = median(seconds) / median(times[BASELINE])
        print(f"| {name} | {1000 * median(seconds):.0f} ms | {1000 * max(seconds):.0f} ms | {ratio:.2f} |")
    return int(any(median(seconds) > TARGET_S for name, seconds in times.items() if name != BASELINE))


if __name__ == "__main__":
    sys.exit(asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 40)))
