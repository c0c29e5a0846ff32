"""Measures the overhead of limits that are far from exhausted: added latency and replicated log writes.

Latency is measured on one node with an on-disk log and an instant model. Writes are counted in the simulator, with two
requests per node and second.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from pathlib import Path

from consensus.machines.ledger import NANO, Rules
from meshnode.core.config.models import ModelSettings
from meshnode.core.config.node import Config
from meshnode.models.limits.middleware import with_limits
from meshnode.models.request_types import Answer, Backend, Call, Origin, Usage
from meshnode.node import Node
from tests.simulation.ledger.world import World

ROUNDS, CALLS = 40, 100
PAUSE_S = 0.05  # between two rounds
IDLE_S = 3.0  # long enough for leases to expire
CALL = Call(
    "gpt", "chat", b'{"model": "gpt", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 50}',
    origin=Origin(program="qa", run="r1"),
)  # fmt: skip
FAR = 1 << 40
ALL = Rules(FAR, FAR, 10_000, 1_000_000 * NANO)
LIMITS = {
    "no limit": None,
    "requests a minute": Rules(requests=FAR),
    "money": Rules(money=ALL.money),
    "all four": ALL,
}


async def answer(_: Call) -> Answer:
    """Respond immediately."""
    return Answer(200, b"{}", usage=Usage(9, 2))


async def added() -> None:
    """Print the median latency that limits add to sequential calls, and the latency after an idle period."""
    settings = ModelSettings(base="http://127.0.0.1:1/v1", price_input=1.0, price_output=2.0)
    with tempfile.TemporaryDirectory() as folder:
        async with Node(Config(port=0, http=False, data_dir=Path(folder))) as node:
            models = node.models
            guarded = with_limits(answer, "gpt", settings, models.limits, models.spending)
            await models.limits.rules(["model gpt"])
            bare = await _median_us(answer)
            for name, rules in LIMITS.items():
                if rules is not None:
                    await models.limits.set("model gpt", rules)
                await guarded(CALL)
                written, began = node.mesh.state.machine.index, time.monotonic()
                took = await _median_us(guarded)
                writes = (node.mesh.state.machine.index - written) / (time.monotonic() - began)
                first_us = 0.0
                if rules is not None:
                    await asyncio.sleep(IDLE_S)
                    began = time.perf_counter()
                    await guarded(CALL)
                    first_us = (time.perf_counter() - began) * 1e6
                print(f"{name:<20} {took - bare:5.1f} us, {first_us:5.0f} us after idling; {writes:.1f} writes/s")


async def _median_us(backend: Backend) -> float:
    took = []
    for _ in range(ROUNDS):
        for _ in range(CALLS):
            began = time.perf_counter()
            await backend(CALL)
            took.append(time.perf_counter() - began)
        await asyncio.sleep(PAUSE_S)
    return statistics.median(took) * 1e6


def written(nodes: int, rules: Rules) -> float:
    """Return the total log writes per second."""
    mesh = World(1, rules, nodes=nodes, faults=False)
    for_s = 120
    for number, node in enumerate(mesh.nodes):
        for tick in range(2 * for_s):
            mesh.at(tick / 2 + number / nodes / 2, node.call)
    mesh.run(for_s, calls_s=1e-9)
    return mesh.writes / for_s


def main() -> None:
    """Measure and print."""
    asyncio.run(added())
    for nodes in (1, 10, 50):
        rates, money = (written(nodes, rules) for rules in (Rules(FAR, FAR), Rules(money=FAR)))
        print(f"{nodes:>2} nodes: {rates:.1f} writes/s for rate limits, {money:.1f} for a budget")


if __name__ == "__main__":
    main()
