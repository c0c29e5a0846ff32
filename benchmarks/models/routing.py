"""Cache-aware routing over four simulated servers (`prefix_cache`), beside smg and vllm-router.

`python -m benchmarks.models.routing [--seeds N] [--only NAME,…]`. Four nodes offer one server each, with default
settings; each router has four servers of its own and its `cache_aware` policy. All run at the same time, mostly asleep.

In the `optimize` workloads, `Node.optimize` tries candidates with different instructions on the nodes' workers. The
routers get the requests that it made, shuffled. Times run from the first request to the last response at the servers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean

from benchmarks.models import prefix_cache
from benchmarks.models.load import Results, connect, messages_request
from benchmarks.models.prefix_cache import CachingServer, Messages, few_shot_requests, instruction_requests, text
from benchmarks.models.stub import COMPLETION, ChatConnection
from benchmarks.models.systems import MODEL, ROOT, installed_routers, isolate, start_node, start_router
from meshnode import Config, Node
from meshnode.core.runtime.event_loop import run

SERVERS = 4
OURS = "meshnode"


@dataclass(frozen=True)
class Workload:
    """requests: None if an optimization of `candidates` makes them. last_slowdown: of the fourth server."""

    title: str
    requests: Callable[[Random, int], list[Messages]] | None
    candidates: int = 16
    at_all_nodes: bool = False
    last_slowdown: float = 1.0


WORKLOADS = {
    "one": Workload("one few-shot program", few_shot_requests, candidates=1),
    "spread": Workload("16 candidates, requested at all four nodes", few_shot_requests, at_all_nodes=True),
    "instructions": Workload("16 long instructions", instruction_requests),
    "slow": Workload("16 candidates, one server 4 times slower", few_shot_requests, last_slowdown=4.0),
    "optimize16": Workload("optimize: 16 candidates on 20 examples", None),
    "optimize32": Workload("optimize: 32 candidates on 10 examples", None, candidates=32),
}


@dataclass
class Arm:
    """A system under test with its own servers. gateways: the addresses that accept requests."""

    servers: list[CachingServer] = field(default_factory=list)
    gateways: list[str] = field(default_factory=list)
    responding: set[asyncio.Task[None]] = field(default_factory=set)

    def reset(self, last_slowdown: float = 1.0) -> None:
        self.servers = [*(CachingServer() for _ in range(SERVERS - 1)), CachingServer(last_slowdown)]

    async def listen(self) -> list[str]:
        """Start the servers and return their addresses."""
        self.reset()
        create = asyncio.get_running_loop().create_server
        protocols = [partial(ChatConnection, partial(self._on_chat, index)) for index in range(SERVERS)]
        listeners = [await create(protocol, "127.0.0.1", 0, backlog=1024) for protocol in protocols]
        return ["{}:{}".format(*listener.sockets[0].getsockname()) for listener in listeners]

    def _on_chat(self, index: int, transport: asyncio.Transport, body: bytes) -> None:
        async def respond() -> None:
            await self.servers[index].complete(json.loads(body)["messages"])
            transport.write(COMPLETION)

        self.responding.add(task := asyncio.create_task(respond()))
        task.add_done_callback(self.responding.discard)

    async def send(self, requests: list[Messages], workload: Workload) -> None:
        self.reset(workload.last_slowdown)
        gateways = self.gateways if workload.at_all_nodes else self.gateways[:1]
        async with AsyncExitStack() as stack:
            addresses = (gateways[number % len(gateways)] for number in range(prefix_cache.IN_FLIGHT))
            clients = [await stack.enter_async_context(connect(address, Results())) for address in addresses]
            await prefix_cache.send_all(requests, lambda number, one: clients[number].send(messages_request(one), 1, 0))

    async def optimize(self, client: Node, rng: Random, candidates: int) -> list[Messages]:
        """Run an optimization, and return the requests of its candidates. The base trial is not measured."""
        preamble = text(rng, 200)
        instructions = [preamble + text(rng, 2800) for _ in range(100 * candidates)]  # so that few are drawn twice
        examples = [{"question": text(rng, 60), "answer": "done"} for _ in range(prefix_cache.REQUESTS // candidates)]
        await client.optimize(
            "few_shot",
            examples,
            base={"instructions": preamble},
            instructions=instructions,
            max_demos=0,
            race=False,  # the peers replay every candidate on every example
            test_share=0,
            max_trials=1 + candidates,
            distributed=True,
            seed=rng.randrange(1000),
            keep=False,
            on_progress=lambda progress: self.reset() if progress.done == 1 else None,
        )
        return [messages for server in self.servers for messages in server.prompts]


async def start(stack: ExitStack, where: Path) -> tuple[dict[str, Arm], str]:
    """Start all systems. Return them by name, and the mesh's seed address."""
    arms = {name: Arm() for name in (OURS, *installed_routers())}
    flags = ["--app", "benchmarks.models.few_shot_app:app", "--workers", "1", "--worker-threads", "16"]
    (where / "benchmarks").symlink_to(ROOT / "benchmarks")
    seeds: list[str] = []
    for number, address in enumerate(await arms[OURS].listen()):
        own = [*flags, "--model", f"{MODEL}=http://{address}/v1", *(f"--seed={seed}" for seed in seeds[:1])]
        node = await asyncio.to_thread(start_node, stack, where, f"node{number}", own)
        arms[OURS].gateways.append(node.address)
        seeds.append(node.gossip)
    for name in installed_routers():
        servers = await arms[name].listen()
        router = await asyncio.to_thread(start_router, stack, where, name, servers, "--policy", "cache_aware")
        arms[name].gateways.append(router.address)
    await asyncio.sleep(3)  # until every system knows all its servers
    return arms, seeds[0]


async def measure(arms: dict[str, Arm], client: Node, name: str, seeds: range) -> None:
    workload = WORKLOADS[name]
    times: dict[str, list[float]] = {system: [] for system in arms}
    hits: dict[str, list[float]] = {system: [] for system in arms}
    for seed in seeds:
        rng, senders = Random(f"{name} {seed}"), dict(arms)
        if workload.requests is not None:
            requests = workload.requests(rng, workload.candidates)
        else:
            requests = await senders.pop(OURS).optimize(client, rng, workload.candidates)
            rng.shuffle(requests)
        await asyncio.gather(*(arm.send(requests, workload) for arm in senders.values()))
        for system, arm in arms.items():
            times[system].append(prefix_cache.duration_s(arm.servers))
            hits[system].append(prefix_cache.hit_rate(arm.servers))
    print(f"\n{workload.title}")
    for system, found in times.items():
        ratio = "" if system == OURS else f"   meshnode takes {mean(times[OURS]) / mean(found):.2f} times as long"
        spread = f"({min(found):.1f} to {max(found):.1f})"
        print(f"  {system:<12}{mean(found):6.1f} s {spread:<15}{mean(hits[system]):4.0%} hits{ratio}", flush=True)


async def compare(names: list[str], seeds: range) -> None:
    print(", ".join(map(" ".join, installed_routers().items())) or "no routers are installed; use `make bench`")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        arms, seed = await start(stack, Path(folder))
        async with Node(Config(port=0, http=False, role="client", seeds=[seed])) as client:
            for name in names:
                await measure(arms, client, name, seeds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.models.routing", description="Cache-aware routing.")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each workload")
    parser.add_argument("--only", default=",".join(WORKLOADS), help="workloads to run [%(default)s]")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - WORKLOADS.keys():
        parser.error(f"there is no workload {min(unknown)}")
    isolate()
    run(compare(options.only.split(","), range(options.seeds)))


if __name__ == "__main__":
    main()
