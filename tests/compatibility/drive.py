"""A client workload, run with a release's code: increments by compare-and-set, watches and evaluates.

It prints a line per completed operation, and a JSON report when stdin closes.
"""

import asyncio
import json
import sys

from app import app

import meshnode

#: More examples than the mesh has slots, so every node is busy when it stops. Slow ones occupy the slots with less CPU.
DATA = [{"text": str(number), "answer": str(number)[::-1], "latency_s": 0.5} for number in range(100, 130)]


async def main(name, seeds):
    """Run the workload. `name` names both this node and its counter variable."""
    config = meshnode.Config(seeds=seeds, port=0, role="client", http=False, name=name, gossip_profile="local")
    report = {"count": 0, "seen": [], "evaluated": 0, "failed": 0, "scores": []}
    stop = asyncio.Event()
    async with meshnode.Node(config, app=app) as node:
        await node.variables.register(name, int, 0)

        async def count():
            while not stop.is_set():
                if not await node.variables.cas(name, report["count"], report["count"] + 1):
                    raise AssertionError(f"somebody else counted at {report['count']}, or a write was lost")
                report["count"] += 1
                print("counted", flush=True)
                await asyncio.sleep(0.05)

        async def watch():
            async for change in node.variables.watch(name):
                report["seen"].append(change.value)
                if change.value == report.get("last"):
                    return

        async def evaluate():
            while not stop.is_set():
                result = await node.evaluate("reverse", DATA, metric="same", distributed=True)
                report["evaluated"] += result.examples
                report["failed"] += result.failed
                report["scores"].append(result.score)
                print("evaluated", flush=True)

        watcher = asyncio.create_task(watch())
        work = [asyncio.create_task(count()), asyncio.create_task(evaluate())]
        ended = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
        await asyncio.wait([*work, ended], return_when=asyncio.FIRST_COMPLETED)
        stop.set()
        await asyncio.gather(*work)
        report["last"] = report["count"] = report["count"] + 1  # which ends the watch
        await node.variables.cas(name, report["count"] - 1, report["count"])
        await asyncio.wait_for(watcher, 30)
    print(json.dumps(report), flush=True)


asyncio.run(main(sys.argv[1], sys.argv[2:]))
