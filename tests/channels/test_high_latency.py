"""Channels over a relay with latency or little bandwidth, and between diverging clocks."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import structs

from channels.errors import ChannelError, DeadlineExceeded
from channels.spec import INFERENCE, MIB
from channels.transport import Incoming
from tests.channels.conftest import FAST, Mesh
from tests.support.relay import TcpRelay
from tests.support.waiting import until


@pytest.mark.slow
async def test_windows_widen_with_the_round_trip(zeromq: Mesh) -> None:
    """A two-chunk window would cap a 20 ms link at 105 MB/s, so it must grow."""
    b = await zeromq.open("b", lambda incoming: b"")
    a = await zeromq.open("a", introduce=False)
    async with TcpRelay(b.addresses["inference"], delay_s=0.01) as relay:
        a.set_peer("b", {"inference": relay.address})
        assert a["inference"].chunks.window("b") == INFERENCE.chunk_window
        async with asyncio.timeout(90):  # how many bodies it takes depends on how busy the machine is
            while a["inference"].chunks.window("b") < 2 * INFERENCE.chunk_window:
                await asyncio.gather(*(a["inference"].request("b", "take", bytes(MIB)) for _ in range(8)))


@pytest.mark.parametrize("direction", ["request", "response"])
async def test_extensible_calls_outlast_a_slow_transfer(zeromq: Mesh, direction: str) -> None:
    request, response = (bytes(MIB), b"") if direction == "request" else (b"", bytes(MIB))
    b = await zeromq.open("b", lambda _: response)
    a = await zeromq.open("a", introduce=False, timing=structs.replace(FAST, extensible=("bulk.",)))
    async with TcpRelay(b.addresses["inference"], bytes_per_s=MIB / 4) as relay:
        a.set_peer("b", {"inference": relay.address})
        channel = a["inference"]
        channel._pending.is_extended, is_extended = (lambda *_: True), channel._pending.is_extended
        bulk = asyncio.ensure_future(channel.request("b", "bulk.take", request, timeout_s=3))
        await until(lambda: channel.transferred_at("b") > 0)  # however long a busy machine takes to connect
        channel._pending.is_extended = is_extended
        with pytest.raises(DeadlineExceeded):
            await channel.request("b", "take", request, timeout_s=0.5)
        assert await bulk == response


async def test_coordination_survives_a_cut_of_the_link(zeromq: Mesh) -> None:
    taken: list[bytes] = []

    def take(incoming: Incoming) -> bytes:
        taken.append(incoming.body)
        return b""

    b = await zeromq.open("b", take)
    a = await zeromq.open("a", introduce=False)
    async with TcpRelay(b.addresses["coordination"], delay_s=0.005) as relay:
        a.set_peer("b", {"coordination": relay.address})
        sent = [str(n).encode() for n in range(60)]
        casts = []
        for body in sent:
            casts.append(asyncio.ensure_future(a["coordination"].cast("b", "take", body)))
            if body == b"20":
                await until(lambda: len(taken) > 5)
                relay.cut()
            if body == b"40":
                await asyncio.sleep(0)
                relay.heal()
        await asyncio.wait_for(asyncio.gather(*casts), 60)
    assert taken == sent  # each once, in order


@pytest.mark.parametrize("name", ["inference", "coordination", "real_time"])
async def test_peer_with_a_paused_clock_recovers(memory: Mesh, name: str) -> None:
    """A suspended machine's monotonic clock falls behind, so all its messages look expired."""
    await memory.open("awake")
    sleeper = (await memory.open("sleeper"))[name]
    assert await sleeper.request("awake", "echo", b"before") == b"before"
    sleeper._wall -= 60.0
    sleeper.outbox._wall -= 60.0
    refused = 0
    while True:
        try:
            response = await sleeper.request("awake", "echo", b"after", timeout_s=0.3)
            break
        except ChannelError:
            refused += 1
            assert refused < 20  # a busy machine may need more than one
    assert response == b"after"
    assert refused  # otherwise recovery was not exercised
