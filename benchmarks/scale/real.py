"""Checks the simulator against real nodes: `python -m benchmarks.scale.real [NODES]` (100 by default; four minutes).

The nodes have four models each, a mesh key and real sockets, and share a few processes. Once the gossip about their
start has ended, real and simulated nodes idle, withdraw a model, and then take leases for eight model requests at a
time. Bytes are read from the loopback interface, so this needs Linux, and a network namespace or a machine without
other local traffic.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import random
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import structlog
import uvloop

from meshnode import Config, Node
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.models.service import Models
from tests.simulation.scale.node import ACCOUNT, MODELS_PER_NODE, SLOTS, TASK_S, call_model, models_of
from tests.simulation.scale.world import SETTLE_S, World, in_world, limit_for

NODES_PER_PROCESS = 25
IDLE_S = 30.0
LEASING_S = 10.0
TIMEOUT_S = 180.0


class Figures(NamedTuple):
    """Means per node. withdrawal_s: until 99 % of the nodes know."""

    idle_bytes_s: float
    idle_cores: float
    withdrawal_s: float
    leasing_bytes_s: float
    leasing_cores: float


async def make_requests(models: Models, rng: random.Random) -> None:
    """Keep all of a node's slots busy with requests under the shared limit, for LEASING_S."""
    clock = asyncio.get_running_loop().time
    end = clock() + LEASING_S

    async def slot() -> None:
        while (left_s := end - clock()) > 0:
            await call_model(models, min(left_s, rng.uniform(0.5, 1.5) * TASK_S) + 0.001)

    await asyncio.gather(*(slot() for _ in range(SLOTS)))


class Host:
    """The nodes of one process. The parent calls its methods by name."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []

    async def start(self, numbers: Sequence[int], key_file: Path, seeds: list[str]) -> list[str]:
        for number in numbers:
            config = Config(port=0, http=False, key_file=key_file, seeds=seeds[-3:], models=models_of(number))
            self.nodes.append(node := Node(config))
            await node.start()
            seeds = [*seeds, node.ready["gossip"]]
        return seeds

    async def converge(self, size: int) -> None:
        for node in self.nodes:
            await _until(lambda node=node: len(node.models.offers()) == size * MODELS_PER_NODE)

    async def finish_gossip(self) -> None:
        await _until(lambda: not any(node._running().membership.statistics()["queued"] for node in self.nodes))

    async def set_limit(self, size: int) -> None:
        await self.nodes[0].models.limits.set(ACCOUNT, limit_for(size))

    async def cpu_s(self) -> float:
        return time.process_time()

    async def withdraw(self, model: str) -> tuple[str, float]:
        node, began = self.nodes[0], time.monotonic()
        del node.config.models[model]
        await node.models.reload()
        return node.node_id, began

    async def notice(self, node_id: str, model: str) -> list[float]:
        """Return when each node stopped listing an offer."""

        async def noticed(node: Node) -> float:
            await _until(lambda: node_id not in node.models.peer_offers.endpoints.of(model))
            return time.monotonic()

        return await asyncio.gather(*(noticed(node) for node in self.nodes if node.node_id != node_id))

    async def lease(self) -> None:
        await asyncio.gather(*(make_requests(node.models, random.Random(node.node_id)) for node in self.nodes))


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.05)


def _serve(parent: Connection) -> None:
    async def serve() -> None:
        host = Host()
        while True:
            name, arguments = await asyncio.to_thread(parent.recv)
            parent.send(await getattr(host, name)(*arguments))

    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    uvloop.run(serve())


def _call(hosts: Sequence[Connection], name: str, *arguments: Any) -> list[Any]:
    for host in hosts:
        host.send((name, arguments))
    return [host.recv() for host in hosts]


def _loopback_bytes() -> int:
    lines = Path("/proc/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("lo:"))


def measure_real(size: int) -> Figures:
    hosts: list[Connection] = []

    def metered(work: Callable[[], object]) -> tuple[float, float]:
        before = time.monotonic(), _loopback_bytes(), sum(_call(hosts, "cpu_s"))
        work()
        node_seconds = size * (time.monotonic() - before[0])
        return (_loopback_bytes() - before[1]) / node_seconds, (sum(_call(hosts, "cpu_s")) - before[2]) / node_seconds

    with ExitStack() as stack:
        key_file, seeds = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "mesh.key", []
        save_keys(key_file, KeyFile((make_key(),)))
        for first in range(0, size, NODES_PER_PROCESS):
            host, child = multiprocessing.Pipe()
            process = multiprocessing.get_context("spawn").Process(target=_serve, args=(child,))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            child.close()
            hosts.append(host)
            (seeds,) = _call([host], "start", range(first, min(size, first + NODES_PER_PROCESS)), key_file, seeds)
        _call(hosts, "converge", size)
        _call(hosts[:1], "set_limit", size)
        began = time.monotonic()
        bytes_s, _ = metered(lambda: _call(hosts, "finish_gossip"))
        print(f"gossip about the start: {bytes_s / 1000:.1f} kB/s per node for {time.monotonic() - began:.0f} s\n")
        time.sleep(SETTLE_S)
        idle = metered(lambda: time.sleep(IDLE_S))
        model = list(models_of(0))[-1]
        ((node_id, began),) = _call(hosts[:1], "withdraw", model)
        noticed = sorted(at for times in _call(hosts, "notice", node_id, model) for at in times)
        return Figures(*idle, noticed[-1 - len(noticed) // 100] - began, *metered(lambda: _call(hosts, "lease")))


async def _simulated(world: World) -> Figures:
    await asyncio.sleep(SETTLE_S)
    idle, withdrawal_s = await world.measure(IDLE_S), await world.withdraw()
    async with world.metered() as leasing:
        await asyncio.gather(
            *(node.do(lambda node=node: make_requests(node.models, world.rng)) for node in world.nodes)
        )
    return Figures(idle.bytes_s, idle.cores, withdrawal_s, leasing.bytes_s, leasing.cores)


def main(size: int) -> None:
    rows = (
        ("idle: kB/s per node", 1e-3),
        ("idle: % of a core per node", 100),
        ("99 % know of a withdrawal, s", 1),
        ("leasing: kB/s per node", 1e-3),
        ("leasing: % of a core per node", 100),
    )
    real, simulated = measure_real(size), in_world(size, 2, _simulated)
    print(f"| {size} nodes | real | simulated | simulated / real |\n|---|---:|---:|---:|")
    for (name, scale), measured, expected in zip(rows, real, simulated, strict=True):
        print(f"| {name} | {scale * measured:.2f} | {scale * expected:.2f} | {expected / measured:.2f} |")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 100)
