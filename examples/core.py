"""Three nodes use all four channels and a variable, and go on when one is killed: `python -m examples.core`.

Two workers count words, each in its own process. The third node directs them.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnode import Config, Context, CoreNode

TEXT = "the mesh has no head node"


async def count(text: str, context: Context) -> int:
    """Count the words that the shared rules do not skip, and show the result as a live value."""
    rules = await context.node.variables.get("rules", consistency="linearizable")
    words = sum(word not in rules["skip"] for word in text.split())
    context.node.live.publish("last_count", words)
    return words


def ping(_: None, context: Context) -> str:
    """A control call, which overtakes any backlog of `count` calls."""
    return f"{context.node.name} responds on {context.channel}"


async def work(name: str, *seeds: str) -> None:
    """Serve both handlers and report this process's CPU time, until the parent exits."""
    parent = os.getppid()
    async with CoreNode(Config(name=name, port=0, seeds=seeds), handlers={"count": count, "ping": ping}) as node:
        print(node.ready["gossip"], flush=True)
        while os.getppid() == parent:
            node.telemetry.publish("cpu_s", os.times().user)
            await asyncio.sleep(0.1)


@asynccontextmanager
async def worker(name: str, *seeds: str) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """Run a worker. Yields its process and its address."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, __file__, name, *seeds, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        yield process, (await process.stdout.readline()).decode().strip()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def use_channels(node: CoreNode, name: str) -> None:
    """Reach one worker over each channel."""
    print("  inference:", await node.call(name, "count", TEXT), "words")
    print("  coordination:", await node.call(name, "ping", channel="coordination"))
    async with node.telemetry.subscribe("cpu_s") as samples:
        sample = await anext(sample async for sample in samples if sample.node == name)
        print(f"  telemetry: {sample.node} has used {sample.value:.1f} s of CPU")
    async with node.live.subscribe("last_count", node=name) as updates:
        print("  real_time: its last count is", (await updates.get()).value)


async def main() -> None:
    """Join by a seed, use the founder, kill it, and use the other worker with new rules."""
    async with (
        worker("a") as (founder, seed),
        worker("b", seed),
        CoreNode(Config(name="c", port=0, seeds=[seed])) as node,
    ):
        print("members:", [member.name for member in node.members()])
        while not node.status()["failure_tolerance"]:  # noqa: ASYNC110 - the new nodes become voters in a moment
            await asyncio.sleep(0.1)
        await node.variables.register("rules", dict, {"skip": []})
        await use_channels(node, "a")

        founder.kill()
        await founder.wait()
        await node.variables.set("rules", {"skip": ["the", "no"]})
        print("a is lost, and the rules are now", await node.variables.get("rules"))
        await use_channels(node, "b")


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]) if sys.argv[1:] else main())
