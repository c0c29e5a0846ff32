"""Three nodes with only channels, gossip and Raft: `python -m examples.core`."""

import asyncio

from meshnode import Config, CoreNode


async def main() -> None:
    """Join by a seed, call a peer, and share a variable that outlives the founder."""
    async with CoreNode(Config(name="a", port=0), handlers={"double": lambda number, _: 2 * number}) as a:
        seeds = [a.ready["gossip"]]
        async with (
            CoreNode(Config(name="b", port=0, seeds=seeds)) as b,
            CoreNode(Config(name="c", port=0, seeds=seeds)) as c,
        ):
            print("gossip:", [member.name for member in c.members()])
            print("channels:", await c.call("a", "double", 21))

            await b.variables.register("temperature", float, 0.7)
            await a.leave()
            await b.variables.set("temperature", 0.2)
            print("raft:", await c.variables.get("temperature", consistency="linearizable"))


if __name__ == "__main__":
    asyncio.run(main())
