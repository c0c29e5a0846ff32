"""Dead connections are detected without ZMTP heartbeats, and a stalled receiver survives with bounded queues."""

import asyncio
import json
import signal
import socket
import struct
import sys
from contextlib import contextmanager

import msgspec
import pytest
import zmq
import zmq.asyncio
from msgspec import structs

from channels.envelope import VERSION, Packet
from channels.errors import Unreachable
from channels.heartbeats import MAX_SILENT_INTERVALS
from channels.spec import MIB
from channels.transport import CHANNEL_NAMES
from tests.channels.conftest import FAST
from tests.support.relay import TcpRelay
from tests.support.waiting import until

QUICK = structs.replace(FAST, heartbeat_s=0.1)
TIMEOUT_S = MAX_SILENT_INTERVALS * QUICK.heartbeat_s
EMPTY = msgspec.msgpack.encode(Packet(VERSION, 7, 0.0, []))
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's TCP state")


@contextmanager
def plain_dealer(address, target, *, heartbeat_ms):
    """A connection of another program, which may send ZeroMQ's own heartbeats but none of ours."""
    with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as peer:
        peer.linger, peer.heartbeat_ivl, peer.heartbeat_timeout, peer.reconnect_ivl = 0, heartbeat_ms, 60_000, -1
        peer.routing_id = msgspec.msgpack.encode([VERSION, "old", target, b"nonce"])
        peer.connect(address)
        yield peer


class Stalled:
    def __init__(self, process, addresses):
        self.process, self.addresses = process, addresses

    async def stall(self, how):
        self.process.stdin.write(b"\n")
        await self.process.stdout.readline()
        if how == "suspended":
            self.process.send_signal(signal.SIGSTOP)

    def wake(self):
        self.process.send_signal(signal.SIGCONT)
        self.process.stdin.write(b"\n")


@pytest.fixture
async def stalled():
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.channels.stalled_receiver", stdin=pipe, stdout=pipe
    )
    yield Stalled(process, json.loads(await process.stdout.readline()))
    if process.returncode is None:
        process.kill()
    await process.communicate()


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["blocked", "suspended"])
@pytest.mark.parametrize("heartbeat_ms", [0, 1], ids=["no-pings", "pings"])
async def test_a_stalled_process_survives_a_reset_behind_many_packets(zeromq, stalled, how, heartbeat_ms):
    with plain_dealer(stalled.addresses["real_time"], "stalled", heartbeat_ms=heartbeat_ms) as peer:
        await peer.send(EMPTY)
        descriptor = (await peer.recv(copy=False)).get(zmq.SRCFD)
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await stalled.stall(how)
        for _ in range(100):
            await peer.send(EMPTY)
            await asyncio.sleep(0.002)
    stalled.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(2 * QUICK.heartbeat_s)  # ZeroMQ's thread runs before the loop does
    stalled.wake()
    a = await zeromq.open("a")
    a.set_peer("stalled", stalled.addresses)
    assert await a["real_time"].request("stalled", "echo", b"alive") == b"alive"
    await stalled.process.communicate(b"\n")
    assert stalled.process.returncode == 0


async def test_a_blocked_receiver_is_sent_a_bounded_amount_and_the_rest_later(zeromq, stalled):
    a = await zeromq.open("a")
    a.set_peer("stalled", stalled.addresses)
    channel, body = a["inference"], bytes(30_000)
    await channel.request("stalled", "echo", b"")
    await stalled.stall("blocked")
    calls = [channel.request("stalled", "echo", body) for _ in range(1000)]
    await until(lambda: channel.peers.get("stalled").path.credit <= 0)
    assert channel.statistics()["bytes_sent"] < 9 * MIB
    stalled.wake()
    assert await asyncio.gather(*calls) == [body] * 1000


@pytest.mark.parametrize("name", CHANNEL_NAMES)
async def test_both_sides_close_a_connection_that_is_acknowledged_but_silent(zeromq, name):
    lost = []
    a = await zeromq.open("a", timing=QUICK, left=lost.append)
    b = await zeromq.open("b", timing=QUICK, left=lost.append, introduce=False)
    async with TcpRelay(b.addresses[name]) as relay:
        a.set_peer("b", {**b.addresses, name: relay.address})
        await a[name].request("b", "echo", b"")
        relay.delay_s = 600
        if name == "inference":
            with pytest.raises(Unreachable, match="nothing arrived"):
                await a[name].request("b", "echo", b"")
        await until(lambda: {"a", "b"} <= set(lost))


async def test_heartbeats_cross_a_quiet_link_but_do_not_keep_it_open(zeromq):
    lost, timing = [], structs.replace(QUICK, idle_s=8 * TIMEOUT_S)  # a briefly used link gets a quarter
    a = await zeromq.open("a", timing=timing, left=lost.append)
    b = await zeromq.open("b", timing=timing, introduce=False)
    async with TcpRelay(b.addresses["inference"]) as relay:
        a.set_peer("b", {**b.addresses, "inference": relay.address})
        await a["inference"].request("b", "echo", b"")
        before = relay.passed
        await until(lambda: not a["inference"].is_linked("b"))
        assert relay.passed > before
    assert lost == []
    assert a["inference"].statistics()["dropped"] == b["inference"].statistics()["dropped"] == {}


async def test_all_packets_of_a_closed_connection_are_read_before_its_loss_is_reported(zeromq):
    counts = []
    b = await zeromq.open("b", left=lambda _: counts.append(b["telemetry"].statistics()["packets_received"]))
    with plain_dealer(b.addresses["telemetry"], "b", heartbeat_ms=0) as peer:
        await peer.send(EMPTY)
        await peer.recv()
        peer.linger = 20_000
        for _ in range(900):
            peer.send(EMPTY).result()  # without yielding to the receiver
    await until(lambda: counts)
    assert counts == [901]
