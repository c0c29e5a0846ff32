"""Coroutine handlers share a task until one suspends, without observable effects."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import pytest

from channels.channel_set import ChannelSet
from channels.errors import DeadlineExceeded, Refused
from channels.transport import ChannelName, Incoming
from tests.channels.conftest import Mesh
from tests.support.waiting import until

seen: ContextVar[bytes] = ContextVar("seen", default=b"nothing")


async def request_all(node: ChannelSet, name: ChannelName, bodies: list[bytes], peer: str = "b") -> list[bytes]:
    """One packet of requests; the link is up already."""
    await node[name].request(peer, "warm up", b"0", timeout_s=30)
    return await asyncio.gather(*(node[name].request(peer, "ask", body, timeout_s=30) for body in bodies))


BODIES = [str(n).encode() for n in range(1, 31)]


@pytest.mark.parametrize("name", ["inference", "coordination"])
async def test_suspended_handler_does_not_block_its_batch(mesh: Mesh, name: ChannelName) -> None:
    quick = {body for body in BODIES if int(body) % 3}
    answered: set[bytes] = set()

    async def handler(incoming: Incoming) -> bytes:
        async with asyncio.timeout(60):
            while int(incoming.body) and incoming.body not in quick and not quick <= answered:  # noqa: ASYNC110 - for a set
                await asyncio.sleep(0.001)
        answered.add(incoming.body)
        return incoming.body

    a, b = await mesh.open("a"), await mesh.open("b", handler)
    assert await request_all(a, name, BODIES) == BODIES
    assert b[name].statistics()["serving"] == 0


@pytest.mark.parametrize("waits", [False, True])
async def test_context_variables_do_not_leak_between_handlers(mesh: Mesh, waits: bool) -> None:
    async def handler(incoming: Incoming) -> bytes:
        before = seen.get()
        seen.set(incoming.body)
        if waits:
            await asyncio.sleep(0)
        assert seen.get() == incoming.body
        return before

    a, _ = await mesh.open("a"), await mesh.open("b", handler)
    assert set(await request_all(a, "inference", BODIES)) == {b"nothing"}


async def test_local_requests_work_from_inside_a_task(mesh: Mesh) -> None:
    async def handler(incoming: Incoming) -> bytes:
        await asyncio.sleep(0.001 if int(incoming.body) % 2 else 0)
        return incoming.body

    a = await mesh.open("a", handler)
    assert await request_all(a, "inference", BODIES, peer="a") == BODIES


async def test_self_cancelling_handler_does_not_affect_others(mesh: Mesh) -> None:
    async def handler(incoming: Incoming) -> bytes:
        if incoming.body == b"7":
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
            await asyncio.sleep(60)
        return incoming.body

    a, _ = await mesh.open("a"), await mesh.open("b", handler)
    await a["inference"].request("b", "warm up", b"0", timeout_s=30)
    lost = a["inference"].request("b", "ask", b"7", timeout_s=0.3)
    assert await request_all(a, "inference", BODIES[7:]) == BODIES[7:]
    with pytest.raises(DeadlineExceeded):
        await lost


async def test_failing_handler_does_not_affect_others(mesh: Mesh) -> None:
    async def handler(incoming: Incoming) -> bytes:
        if incoming.body in (b"3", b"4"):
            await asyncio.sleep(0 if incoming.body == b"4" else 0.01)
            raise KeyError(incoming.body)
        return incoming.body

    a, _ = await mesh.open("a"), await mesh.open("b", handler)
    await a["inference"].request("b", "warm up", b"0", timeout_s=30)
    requests = [a["inference"].request("b", "ask", body, timeout_s=30) for body in BODIES]
    responses = await asyncio.gather(*requests, return_exceptions=True)
    failed = [body for body, response in zip(BODIES, responses, strict=True) if isinstance(response, Refused)]
    assert failed == [b"3", b"4"]
    assert [response for response in responses if isinstance(response, bytes)] == [b for b in BODIES if b not in failed]


async def test_a_node_that_closes_leaves_no_coroutine_behind(mesh: Mesh) -> None:
    started = 0

    async def handler(_: Incoming) -> bytes:
        nonlocal started
        started += 1
        await asyncio.Event().wait()
        return b""

    a, b = await mesh.open("a"), await mesh.open("b", handler)
    requests = [a["inference"].request("b", "ask", body, timeout_s=30) for body in BODIES]
    await until(lambda: started == len(BODIES))
    requests += [b["inference"].request("b", "ask", body, timeout_s=30) for body in BODIES]
    await asyncio.sleep(0)
    await b.close()
    assert all(isinstance(one, Exception) for one in await asyncio.gather(*requests, return_exceptions=True))
