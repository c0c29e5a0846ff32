"""Uncoordinated throttles converge on an undisclosed rate limit, in virtual time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection

import pytest

from channels.rng import chance
from meshnode.models.middleware.retry import ModelRetryPolicy, request_with_retry
from meshnode.models.middleware.throttle import Throttle, with_throttle
from meshnode.models.request_types import Answer, Call
from tests.meshnode.models.clock import run

pytestmark = pytest.mark.usefixtures("seeded_jitter")

CALL = Call("small", "chat", b'{"messages":[]}')
MINUTES = 5


class Server:
    """A server that admits requests according to `takes`, at 0.5 s each. Counters skip the first minute."""

    def __init__(self, takes: Callable[[float, int], bool]) -> None:
        self._takes = takes
        self._running = self.answered = self.refused = 0

    async def __call__(self, _: Call) -> Answer:
        now_s = asyncio.get_running_loop().time()
        takes = self._takes(now_s, self._running)
        self.answered += takes and now_s >= 60
        self.refused += not takes and now_s >= 60
        if not takes:
            await asyncio.sleep(0.02)
            return Answer(429, b"{}")
        self._running += 1
        await asyncio.sleep(0.5)
        self._running -= 1
        return Answer(200, b"{}")


def within(calls: int, window_s: float) -> Callable[[float, int], bool]:
    """Return a sliding-window rate limiter."""
    taken: deque[float] = deque()

    def takes(now_s: float, _: int) -> bool:
        while taken and taken[0] <= now_s - window_s:
            taken.popleft()
        if len(taken) < calls:
            taken.append(now_s)
            return True
        return False

    return takes


class Endpoint:
    def __init__(self, server: Server) -> None:
        self.answer = with_throttle(server, Throttle(16))


async def run_load(server: Server, nodes: int) -> None:
    """Send requests continuously from more programs than the nodes have slots."""
    endpoints = [Endpoint(server) for _ in range(nodes)]

    def choose(failed: Collection[Endpoint]) -> Endpoint | None:
        left = [endpoint for endpoint in endpoints if endpoint not in failed]
        return chance.choice(left) if left else None

    async def program() -> None:
        while True:
            response, _ = await request_with_retry(CALL, choose, ModelRetryPolicy())
            assert response.status == 200

    programs = [asyncio.create_task(program()) for _ in range(20 * nodes)]
    done, _ = await asyncio.wait(programs, timeout=60.0 * MINUTES)
    assert not done, "no program gives up"
    for one in programs:
        one.cancel()
    await asyncio.gather(*programs, return_exceptions=True)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("takes", "a_minute", "refused"),
    [
        (lambda: within(30, 60), 30, 2.0),
        (lambda: within(300, 60), 300, 0.5),
        (lambda: within(10, 1), 600, 0.5),
        (lambda: lambda _, running: running < 6, 720, 0.5),
    ],
    ids=["30 a minute", "300 a minute", "10 a second", "6 at once"],
)
@pytest.mark.sweep
def test_throughput_nears_the_limit_with_few_rejections(
    takes: Callable[[], Callable[[float, int], bool]], a_minute: int, refused: float, nodes: int
) -> None:
    """a_minute: the server's capacity. refused: the maximum rejections per success."""
    chance.seed(nodes)
    server = Server(takes())
    run(run_load(server, nodes))
    assert server.answered >= 0.8 * a_minute * (MINUTES - 1)
    assert server.refused <= refused * server.answered


@pytest.mark.slow
def test_throughput_recovers_from_early_rejections() -> None:
    rejections = iter(range(8))
    server = Server(lambda _, __: next(rejections, None) is None)
    run(run_load(server, 3))
    assert server.answered >= 0.95 * 3 * 16 * 120 * (MINUTES - 1)
