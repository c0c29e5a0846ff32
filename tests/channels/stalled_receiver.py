"""A process with four channels that blocks its event loop between two lines of input, and then exits."""

import asyncio
import json
import sys

from channels.spec import Timing
from channels.zeromq import open_channels


async def main():
    node = await open_channels("stalled", handler=lambda incoming: incoming.body, timing=Timing(heartbeat_s=0.1))
    print(json.dumps(node.addresses), flush=True)
    await asyncio.to_thread(input)
    print("blocked", flush=True)
    sys.stdin.readline()
    await asyncio.to_thread(input)
    await node.close()


if __name__ == "__main__":
    asyncio.run(main())
