"""An app whose `flood` handler sends the other nodes as much as it can, on all four channels."""

import asyncio
import time
from collections import Counter

import meshnode

app = meshnode.App()


@app.handler("work")
def work(args, _context):
    time.sleep(0.004)
    return args


@app.handler("flood")
async def flood(seconds, context):
    node, counts = context.node, Counter()
    leader = node.status()["leader"]
    peers = [member.name for member in node.members() if member.role == "node" and member.name != node.name]

    async def call(peer, channel, size):
        while True:
            try:
                await node.call(peer, "work", bytes(size), channel=channel)
                counts[channel] += 1
            except meshnode.Overloaded:
                counts["rejected"] += 1

    async def publish():
        while True:
            for number in range(50):
                node.telemetry.publish("noise", bytes(1000 * number))
                node.live.publish("noise", time.time())
            await asyncio.sleep(0)

    async def read(name, stream):
        with stream:
            async for _ in stream:
                if node.node_id == leader:
                    work(None, None)
                counts[name] += 1

    load = [call(leader, "inference", 1) for _ in range(500)]  # followers stay able to campaign
    load += [call(peer, "coordination", 50_000 * (number % 2)) for peer in peers for number in range(300)]
    load += [
        publish(),
        read("telemetry", node.telemetry.subscribe("noise")),
        read("live", node.live.subscribe("noise")),
    ]
    tasks = [asyncio.create_task(one) for one in load]
    failed, running = await asyncio.wait(tasks, timeout=seconds)
    for task in running:
        task.cancel()
    await asyncio.gather(*failed)
    return dict(counts)
