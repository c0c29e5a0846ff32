"""A node that runs the election of docs/variables.md until its standard input ends.

`python -m tests.netns.candidate NAME DATA-DIR [SEED ...]` prints JSON lines. ["alive", key, time] and
["wrote", key, version] come from a holder; the time is the machine's monotonic one, so it compares across hosts.
["voters", time] says that this node is in sync with a mesh of three voters.
"""

import asyncio
import json
import sys
import time

import meshnode
from tests.docs.pages import ROOT, blocks
from tests.support.waiting import have_voters

PAUSE_S = 0.05


def report(*record):
    print(json.dumps(record), flush=True)


async def main(name, data_dir, *seeds):
    (example,) = (block.text for block in blocks(ROOT / "docs/variables.md") if "def lead(" in block.text)
    names = {"asyncio": asyncio, "meshnode": meshnode}
    exec(example, names)
    elected = set()

    async def step(session):
        elected.add(session)
        report("wrote", session.key, await session.variables.set("cursor", session.key))
        await asyncio.sleep(PAUSE_S)

    async def observe():  # apart from `step`, which waits for its write while the node is cut off
        while True:
            now = time.monotonic()
            for session in elected:
                if session.alive:
                    report("alive", session.key, now)
            if node.variables.freshness == "current" and have_voters([node.status()], 3):
                report("voters", now)
            await asyncio.sleep(PAUSE_S)

    config = meshnode.Config(name=name, bind="0.0.0.0", data_dir=data_dir, seeds=list(seeds))
    async with meshnode.CoreNode(config) as node, asyncio.TaskGroup() as group:
        if not seeds:
            await node.variables.register("cursor", str, "")
        tasks = group.create_task(names["lead"](node, step)), group.create_task(observe())
        await asyncio.to_thread(sys.stdin.read)
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
