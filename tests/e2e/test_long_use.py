"""Soak test for leaks of memory, descriptors, threads, tasks and queue entries on every kind of node.

Run with `MINUTES=60 make soak` (the default). The mesh has a leader, voters, non-voters and an in-process client that
evaluates, writes, watches, calls, sends events, opens sessions, joins and leaves.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import json
import os
import time
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

import pytest

import meshnode
from meshnode.state.replication.change_feed import RETAINED_ENTRIES
from tests.e2e.conftest import Cluster
from tests.support import stuck

MINUTES = float(os.environ.get("MINUTES", "60"))
SAMPLES = 60
WARM = SAMPLES // 4  # caches fill, allocators settle
ROUND_S = 1.0  # minimum interval between rounds; this is not a load test
M_ARENA_MAX = -8  # of glibc's malloc.h
STUCK_S = 60.0  # a round that takes this long is considered hung

pytestmark = [pytest.mark.soak, pytest.mark.timeout(MINUTES * 60 + 900)]

HERE: list[meshnode.Node] = []  # the nodes of this process

DATA = [{"text": str(number), "answer": str(number)[::-1]} for number in range(24)]

Sample = dict[str, float]


@pytest.fixture
def mesh(cluster: Cluster) -> Cluster:
    cluster.environment |= {"MESHNODE_VOTERS": "3", "MESHNODE_LM_CACHE": "1MiB"}
    cluster.start_many(5)
    # Nodes start and stop in this process. Per-thread glibc arenas would fragment and look like a leak.
    ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)
    return cluster


def resource_usage(pid: int, tasks: int, status: Mapping[str, Any]) -> Sample:
    """Measure a node's resource usage and queue depth."""
    # Count dirty pages only: a clean page becomes private when the other processes that map it exit.
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    channels = status["channels"].values()
    return {
        "private_mb": sum(int(line.split()[1]) for line in rollup if line.startswith("Private_Dirty")) / 1024,
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "threads": len(os.listdir(f"/proc/{pid}/task")),
        "tasks": tasks,
        "queued": sum(channel[metric] for channel in channels for metric in ("queued", "in_flight", "serving")),
    }


def trim_memory() -> None:
    """Return freed memory to the OS; glibc would otherwise retain that of stopped nodes."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)


async def sample(node: meshnode.Node, cluster: Cluster) -> dict[str, Sample]:
    """Sample every node, keyed by name."""
    trim_memory()
    found = {node.name: resource_usage(os.getpid(), len(asyncio.all_tasks()), node.status())}
    for each in cluster.nodes:
        name = each.ready["name"]
        status = await asyncio.to_thread(cluster.status, each)
        found[name] = resource_usage(each.process.pid, await node.call(name, "tasks"), status)
    return found


def kinds(node: meshnode.Node, cluster: Cluster) -> dict[str, str]:
    """Return each node's current role, keyed by name."""
    leader = node.status()["leader"]
    voters = next(cluster.status(each)["voters"] for each in cluster.nodes if each.ready["node_id"] == leader)
    known = {**dict.fromkeys(voters, "voter"), leader: "leader", node.node_id: "client"}
    return {member.name: known.get(member.node_id, "no vote") for member in node.members()}


@asynccontextmanager
async def client(cluster: Cluster) -> AsyncIterator[meshnode.Node]:
    seeds = tuple(node.seed for node in cluster.nodes[:2])
    node = meshnode.Node(meshnode.Config(seeds=seeds, port=0, role="client", http=False))
    HERE.append(node)
    async with node:
        yield node
    HERE.remove(node)


async def use(node: meshnode.Node, cluster: Cluster, number: int) -> None:
    """Run one round of typical operations."""
    peer = cluster.nodes[number % len(cluster.nodes)].ready["name"]
    args = {"round": number, "text": "x" * 1000}
    assert await node.call(peer, "echo", args) == args
    node.events.send("remember", number)
    await node.variables.set("round", number, metadata={"by": "use"})
    async with node.session(ttl_s=30) as session:
        await session.variables.register("step", int, 0)
        await session.variables.set("step", number)
    result = await node.evaluate("reverse", DATA, metric="exact")
    assert (result.score, result.examples) == (100.0, len(DATA))
    if number % 20 == 0:
        async with client(cluster) as guest:
            assert await guest.variables.get("round") >= number
    if number % 20 == 10:
        with pytest.raises(meshnode.MeshError):
            await node.call(peer, "refuse", None)


async def run_with_watchdog(work: Coroutine[Any, Any, None], cluster: Cluster) -> None:
    """Run one round; if it hangs, print diagnostics and fail."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=STUCK_S)
        if not task.done():
            print(stuck.tasks(), stuck.inside(HERE), sep="\n")
            for each in cluster.nodes:
                print(each.ready["name"], json.dumps(await asyncio.to_thread(cluster.status, each)))
            pytest.fail(f"a round has hung for {STUCK_S:.0f} s; see the diagnostics above")
        task.result()
    finally:
        task.cancel()


async def test_nothing_grows_while_a_mesh_is_used(mesh: Cluster) -> None:
    samples: list[dict[str, Sample]] = []
    async with client(mesh) as node:
        await node.variables.register("round", int, 0)
        # Fill the bounded buffer of recent writes before measuring.
        for number in range(RETAINED_ENTRIES):
            await node.variables.set("round", -number, metadata={"by": "use"})
        seen = 0

        async def watch() -> None:
            nonlocal seen
            async for _ in node.variables.watch("round"):
                seen += 1

        watching = asyncio.create_task(watch())
        started, number = time.monotonic(), 0
        while len(samples) < SAMPLES:
            number += 1
            started_at = time.monotonic()
            await run_with_watchdog(use(node, mesh, number), mesh)
            assert not watching.done()
            # Sample between rounds, when no temporary client is connected.
            if time.monotonic() - started >= (len(samples) + 1) * MINUTES * 60 / SAMPLES:
                samples.append(await sample(node, mesh))
                print(json.dumps(samples[-1]), flush=True)
            await asyncio.sleep(max(0.0, started_at + ROUND_S - time.monotonic()))
        watching.cancel()
        of = kinds(node, mesh)
    assert seen
    warm = samples[WARM:]
    part = len(warm) // 4
    middle = (len(warm) - part) // 2
    grown = []
    for name in samples[0]:
        stats = {}
        for metric in samples[0][name]:
            first, half, last = (
                median(each[name][metric] for each in some)
                for some in (warm[:part], warm[middle : middle + part], warm[-part:])
            )
            stats[metric] = [round(first, 1), round(half, 1), round(last, 1)]
            if last > 1.05 * first + 2:
                grown.append(f"{metric} of {name}, {of[name]}: {first:.1f} to {last:.1f}")
        print(f"{name}, {of[name]}", json.dumps(stats))
    assert not grown
