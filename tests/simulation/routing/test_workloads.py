"""The balancer in front of simulated prefix caches, in virtual time. Nodes learn of each other's load late."""

from __future__ import annotations

import asyncio
import json
import os
from collections import Counter
from itertools import product
from random import Random

import pytest

from benchmarks.models import prefix_cache
from benchmarks.models.prefix_cache import CachingServer, Messages, few_shot_requests, instruction_requests
from meshnode.models.request_types import Answer, Call, Origin
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.models.routing.prompt_prefixes import prompt_of
from tests.meshnode.models.clock import run

SEEDS = range(min(100, int(os.environ.get("SEEDS", "2"))))
NAMES = ("a", "b", "c", "d")
#: The time that the servers need for decoding alone, with every slot busy.
IDEAL_S = 0.8 * prefix_cache.REQUESTS / prefix_cache.IN_FLIGHT


async def simulate(requests: list[Messages], nodes: int = 1, last_slowdown: float = 1.0) -> list[CachingServer]:
    servers = {name: CachingServer(last_slowdown if name == NAMES[-1] else 1.0) for name in NAMES}
    balancers = [PrefixBalancer(asyncio.get_running_loop().time) for _ in range(nodes)]
    own = [Counter[str]() for _ in balancers]
    others = [Counter[str]() for _ in balancers]  # as of the node's last report from each server

    def report(node: int, name: str) -> None:
        others[node][name] = sum(counts[name] for counts in own) - own[node][name]

    async def gossip() -> None:
        while True:
            await asyncio.sleep(0.7)
            for node, name in product(range(nodes), NAMES):
                report(node, name)

    async def send(client: int, messages: Messages) -> None:
        node, call = client % nodes, Call("m", "chat", json.dumps({"messages": messages}).encode())
        prompt = prompt_of(call)
        offers = {name: Offer("m", 1, places=64, in_flight=own[node][name] + others[node][name]) for name in NAMES}
        name = balancers[node].choose(prompt, Origin(), offers)

        async def backend(_: Call) -> Answer:
            own[node][name] += 1
            await servers[name].complete(messages)
            own[node][name] -= 1
            report(node, name)
            return Answer(200, b"{}")

        await balancers[node].tracked(backend, prompt, name)(call)

    gossiping = asyncio.create_task(gossip())
    await prefix_cache.send_all(requests, send)
    gossiping.cancel()
    return list(servers.values())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("nodes", [1, 4])
@pytest.mark.sweep
def test_one_program_uses_all_servers(nodes: int, seed: int) -> None:
    servers = run(simulate(few_shot_requests(Random(seed), 1), nodes))
    assert min(len(server.prompts) for server in servers) > 0.1 * prefix_cache.REQUESTS
    assert prefix_cache.duration_s(servers) < 2 * IDEAL_S


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("make", "nodes"), [(instruction_requests, 1), (few_shot_requests, 4)])
@pytest.mark.sweep
def test_caches_add_up_when_one_cannot_hold_all_candidates(make, nodes: int, seed: int) -> None:
    servers = run(simulate(make(Random(seed), 16), nodes))
    assert prefix_cache.hit_rate(servers) > 0.65  # round robin reaches 0.4, and takes 2.8 times the ideal
    assert prefix_cache.duration_s(servers) < 2.2 * IDEAL_S


@pytest.mark.parametrize("seed", SEEDS)
def test_slow_server_gets_fewer_requests(seed: int) -> None:
    servers = run(simulate(few_shot_requests(Random(seed), 16), last_slowdown=4))
    assert len(servers[-1].prompts) < 0.15 * prefix_cache.REQUESTS


def test_affinity_does_not_erode_in_a_long_run() -> None:
    rng = Random(0)
    requests = few_shot_requests(rng, 16)
    assert prefix_cache.hit_rate(run(simulate(rng.choices(requests, k=1500)))) > 0.85
