"""Checks a mesh-wide rate limit against a counting server while one node is killed and another paused.

`python -m benchmarks.limits [--nodes 5] [--calls 2000] [--limit 600]` spreads concurrent requests over all nodes. The
leader is killed at 20 s; at 50 s another node is paused for 20 s (SIGSTOP). Failed requests are retried on other nodes.
Prints the overhead of limits (`benchmarks.limits_cost`), then the peak request count in any 60 s.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

import httpx

from benchmarks import limits_cost
from tests.e2e.conftest import Cluster, RunningNode
from tests.meshnode.models.stub import Stub, completion
from tests.simulation.ledger.world import most_within

KILL_S, CUT_S, FOR_S = 20.0, 50.0, 20.0


async def measure(count: int, calls: int, limit: int) -> None:
    """Run the scenario once."""
    arrived: list[tuple[float, int]] = []

    async def counted(asked: Any, write: Any) -> None:
        arrived.append((time.monotonic(), 1))
        await completion("hello")(asked, write)

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder))
        try:
            async with Stub(counted) as stub:
                models = Path(folder) / "models.toml"
                models.write_text(f'[models.gpt]\nbase = "{stub.base}"\nrequests_per_minute = {limit}\n')
                nodes = await asyncio.to_thread(cluster.start_many, count, "--models", str(models))
                key = (await asyncio.to_thread(cluster.json, "models", "env", "--node", "node-1"))["OPENAI_API_KEY"]
                harm = asyncio.ensure_future(_inject_faults(cluster, nodes))
                async with httpx.AsyncClient(
                    headers={"authorization": f"Bearer {key}"}, timeout=None, limits=httpx.Limits()
                ) as client:
                    tries = await asyncio.gather(*(_request(client, nodes, number) for number in range(calls)))
                await harm
        finally:
            cluster.close()
    seconds = arrived[-1][0] - arrived[0][0]
    print(
        f"{calls} calls completed in {seconds:.0f} s, {sum(tries) - calls} retries; {len(arrived)} reached the server"
    )
    print(f"peak in any 60 s: {most_within(arrived)} of {limit}")
    steady = [at for at, _ in arrived if arrived[0][0] + 60 <= at < arrived[0][0] + 120]
    print(f"in the second minute, with a node stopped: {len(steady)}")


async def _request(client: httpx.AsyncClient, nodes: list[RunningNode], number: int) -> int:
    """Retry a request until it succeeds; return the number of attempts."""
    body = {"model": "gpt", "messages": [{"role": "user", "content": str(number)}]}
    for tries in range(1, 50):
        node = nodes[(number + tries) % len(nodes)]
        try:
            if (await client.post(f"http://{node.http}/v1/chat/completions", json=body)).status_code == 200:
                return tries
        except httpx.HTTPError:
            pass
        await asyncio.sleep(0.5)
    raise AssertionError("no node responded")


async def _inject_faults(cluster: Cluster, nodes: list[RunningNode]) -> None:
    await asyncio.sleep(KILL_S)
    leader = (await asyncio.to_thread(cluster.status, nodes[0]))["leader"]
    killed = next(node for node in nodes if node.ready["node_id"] == leader)
    killed.kill()
    await asyncio.sleep(CUT_S - KILL_S)
    stopped = next(node for node in nodes if node is not killed)
    stopped.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(FOR_S)
    stopped.process.send_signal(signal.SIGCONT)


def main() -> None:
    """Read the arguments and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--calls", type=int, default=2000)
    parser.add_argument("--limit", type=int, default=600, help="requests a minute")
    given = parser.parse_args()
    limits_cost.main()
    asyncio.run(measure(given.nodes, given.calls, given.limit))


if __name__ == "__main__":
    main()
