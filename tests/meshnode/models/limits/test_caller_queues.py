"""A caller's queue for quota, in virtual time."""

from __future__ import annotations

import asyncio
from random import Random

from meshnode.errors import Overloaded
from meshnode.models.limits.caller_queues import CallerQueues
from meshnode.models.limits.leases import Charge
from tests.meshnode.models.clock import run


def test_backlog_drains_in_few_loop_iterations_once_there_is_quota() -> None:
    async def main() -> None:
        queues, has_quota, iterations = CallerQueues(), asyncio.Event(), 0

        async def request() -> None:
            async with queues.turn("caller", Charge([], 1), 60):
                await has_quota.wait()

        requests = asyncio.gather(*(request() for _ in range(1000)))
        await asyncio.sleep(1)
        has_quota.set()
        while not requests.done():
            await asyncio.sleep(0)
            iterations += 1
        assert iterations < 40

    run(main())


def test_turns_are_exclusive_and_in_order_despite_timeouts() -> None:
    async def main() -> None:
        queues, rng, served, waiting = CallerQueues(), Random(1), [], set(range(300))

        async def request(number: int) -> None:
            try:
                async with queues.turn("caller", charge := Charge([], 1), rng.choice([3.5, 1000])):
                    assert number == min(waiting)
                    if number == 0 or rng.random() < 0.1:
                        await asyncio.sleep(1)
                    assert charge.behind == len(waiting) - 1
                    served.append(number)
            except Overloaded:
                pass
            waiting.remove(number)

        await asyncio.gather(*map(request, range(300)))
        assert 100 < len(served) < 300
        assert not queues

    run(main())


async def test_a_new_request_passes_a_queue_only_while_it_drains():
    queues = CallerQueues()
    quota = asyncio.Semaphore(0)
    held_up = []

    async def request():
        async with queues.turn("a", Charge([]), 60):
            await quota.acquire()
        held_up.append(queues.holds_up("a"))

    requests = [asyncio.create_task(request()) for _ in range(12)]
    await asyncio.sleep(0)
    for _ in range(10):
        quota.release()
    await asyncio.wait(requests[:10])
    assert held_up == [True] * 2 + [False] * 8
    assert queues.holds_up("a"), "the eleventh waits for quota"
    quota.release()
    quota.release()
    await asyncio.wait(requests)
