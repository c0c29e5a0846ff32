"""Measures how long a promotion takes to be served by five nodes under load, beside a plain replicated write.

    python -m benchmarks.promotion [ROUNDS]

Each node is a process with one worker. Two clients per node call the program over HTTP without a pause. A round lasts
from sending the promotion until every node has responded with the new version. The baseline does the same with a shared
variable that the program returns, which needs no build. The target is 1 s, with no failed call.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median

import httpx

from tests.e2e.conftest import Cluster

NODES = 5
CLIENTS_PER_NODE = 2
DEMOS = [{"question": f"question {number} " * 20, "answer": f"answer {number}"} for number in range(32)]
TOKEN = "benchmark-token-0123456789abcdef"


async def measure(addresses: list[str], rounds: int) -> int:
    """Print the results, and return the number of failed calls."""
    served: dict[str, dict[str, int]] = {}
    calls: Counter[str] = Counter()
    responded = asyncio.Event()

    async def load(address: str) -> None:
        async with httpx.AsyncClient(headers={"authorization": f"Bearer {TOKEN}"}, trust_env=False) as client:
            while True:
                response = await client.post(f"http://{address}/programs/qa", json={}, timeout=30)
                body = response.json()
                is_right = response.is_success and body["prediction"]["promotion"] == body["version"]
                calls["ok" if is_right else "failed"] += 1
                if is_right:
                    served[address] = body["prediction"]
                    responded.set()

    async def until_served(field: str, number: int) -> None:
        async with asyncio.timeout(60):
            while any(served.get(address, {}).get(field) != number for address in addresses):
                responded.clear()
                await responded.wait()

    times: dict[str, list[float]] = {"promotion": [], "variable": []}
    async with (
        asyncio.TaskGroup() as group,
        httpx.AsyncClient(headers={"authorization": f"Bearer {TOKEN}"}, trust_env=False, timeout=30) as admin,
    ):
        clients = [group.create_task(load(address)) for address in addresses * CLIENTS_PER_NODE]
        await until_served("promotion", 0)
        calls["ok"], began = 0, time.perf_counter()
        for number in range(1, rounds + 1):
            for field, path, body in (
                ("promotion", "programs/qa/promote", {"state": {"number": number, "demos": DEMOS}}),
                ("variable", "variables/round", {"op": "set", "value": str(number)}),
            ):
                sent = time.perf_counter()
                (await admin.post(f"http://{addresses[number % NODES]}/{path}", json=body)).raise_for_status()
                await until_served(field, number)
                times[field].append(time.perf_counter() - sent)
        rate = calls["ok"] / (time.perf_counter() - began)
        for client in clients:
            client.cancel()
    for field, seconds in times.items():
        print(f"{field:<10} median {1000 * median(seconds):4.0f} ms, slowest {1000 * max(seconds):4.0f} ms")
    print(f"ratio {median(times['promotion']) / median(times['variable']):.2f}")
    print(f"{calls['ok']:,} calls at {rate:,.0f} a second, {calls['failed']} failed")
    return calls["failed"]


def main() -> int:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 30
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "token").write_text(TOKEN)
        cluster = Cluster(folder)
        try:
            for number in range(NODES):
                arguments = ("--workers=1", f"--token-file={folder}/token", f"--data-dir={folder}/{number}")
                seeds = [node.seed for node in cluster.nodes[:1]]
                cluster.start(f"n{number}", *seeds, app="benchmarks.promotion_app:app", arguments=arguments)
            for node in cluster.nodes:
                cluster.wait_for_states(node, alive=NODES)
            return int(asyncio.run(measure([node.http for node in cluster.nodes], rounds)) > 0)
        finally:
            cluster.close()


if __name__ == "__main__":
    sys.exit(main())
