"""Programs drawn at random that crash, hang, fork, print and raise, beside well-behaved ones: none costs them a row.

`SEED=7 pytest …` tries another draw; the seed of one that fails becomes a parameter here.
"""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import AsyncExitStack

import pytest

from meshnode import Config, Node
from tests.meshnode.workers.wild import ANSWER, CRASH, HANG, RAISE, app

SEED = int(os.environ.get("SEED", "1"))


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.sweep
async def test_misbehaving_programs_do_not_fail_other_tasks(nodes: int) -> None:
    draw = random.Random(SEED * 10 + nodes)
    ways = [*draw.sample([*RAISE], 6), *draw.sample([*ANSWER], 2), draw.choice([*CRASH])]
    draw.shuffle(ways)
    hanging = draw.choice([*HANG])
    programs = draw.choices(["wild", "wild_async"], k=2)
    async with AsyncExitStack() as stack:
        started: list[Node] = []
        for number in range(nodes):
            seeds = [started[0].ready["gossip"]] if started else []
            config = Config(port=0, name=f"host-{number}", http=False, seeds=seeds, workers=1, worker_threads=4)
            started.append(await stack.enter_async_context(Node(config, app=app)))
        node = started[-1]
        wild, hung, good = await asyncio.gather(
            node.evaluate(programs[0], [{"way": way} for way in ways], metric="fine", task_timeout_s=60),
            node.evaluate(programs[1], [{"way": hanging}], metric="fine", task_timeout_s=0.5, retry_timeouts=False),
            node.evaluate("good", [{"answer": n, "text": n} for n in range(200)], task_timeout_s=60),
        )
    assert (hung.failed, hung.examples) == (1, 1)
    assert (good.score, good.failed, good.examples) == (100.0, 0, 200)
    outcomes = dict(zip(ways, wild.results, strict=True))
    assert [way for way, row in outcomes.items() if (row.error is None) != (way in ANSWER)] == []
