"""An app with a program that needs demos, and a client that selects them while it holds a session.

Both run with a release's code. For each line on stdin, the client selects demos, writes through its session, and prints
the result as JSON.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from app import app

import meshnode

TRAIN = [{"text": f"word{number}", "answer": f"WORD{number}"} for number in range(12)]


@app.program("upper")
def upper():
    def run(inputs, state=None):
        Path("selecting").touch()
        time.sleep(0.2)  # stands for a model's latency
        return {"answer": inputs["text"].upper() if (state or {}).get("demos") else "?"}

    return run


async def main(seeds):
    config = meshnode.Config(seeds=seeds, port=0, role="client", http=False, name="holder", gossip_profile="local")
    async with meshnode.Node(config, app=app) as node, node.session(ttl_s=20) as session:
        await session.variables.register("scheduler", str, "holder")
        while line := await asyncio.to_thread(sys.stdin.readline):
            chosen = await node.demos.select("upper", TRAIN, k=2, metric="same")
            await session.variables.set("scheduler", line.strip())
            print(json.dumps({"decided": chosen.decided, "reason": chosen.reason, "demos": chosen.demos}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
