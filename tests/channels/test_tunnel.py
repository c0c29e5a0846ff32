"""Splices, and the wire's use of tunnels. The contract suite also runs over tunnels."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator

import pytest
from msgspec import structs

from channels import tunnel
from channels.direct_handshake import receive_exactly
from channels.errors import Unreachable
from tests.channels.conftest import FAST, EveryPeerTunneled, Mesh
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def spliced() -> AsyncIterator[tuple[socket.socket, socket.socket, asyncio.Task[None]]]:
    """Yield the two outer ends of a splice, and its task."""
    (left, inner_left), (right, inner_right) = socket.socketpair(), socket.socketpair()
    with left, inner_left, right, inner_right:
        left.setblocking(False)
        right.setblocking(False)
        task = asyncio.create_task(tunnel.splice(inner_left, inner_right))
        try:
            yield left, right, task
        finally:
            task.cancel()
            await asyncio.wait([task])


async def fill(connection: socket.socket, data: bytes) -> int:
    """Send until nothing more is accepted. Returns the number of bytes sent."""
    sent = rejections = 0
    while rejections < 20 and sent < len(data):
        try:
            sent, rejections = sent + connection.send(data[sent : sent + 65536]), 0
        except BlockingIOError:
            rejections += 1
            await asyncio.sleep(0)
    return sent


async def test_a_receiver_that_does_not_read_stops_its_sender_and_nobody_else() -> None:
    data, loop = os.urandom(8 << 20), asyncio.get_running_loop()
    async with spliced() as (sender, stalled, _), spliced() as (one, other, _):
        sent = await fill(sender, data)
        assert sent <= tunnel.BUFFER_BYTES + 4 * sender.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < len(data)
        for source, sink in ((one, other), (stalled, sender)):
            await loop.sock_sendall(source, b"hello")
            assert await receive_exactly(sink, 5) == b"hello"
        assert await receive_exactly(stalled, sent) == data[:sent]


async def test_a_splice_delivers_what_was_sent_before_the_end() -> None:
    async with spliced() as (left, right, task):
        left.send(b"last words")
        left.close()
        assert await receive_exactly(right, 10) == b"last words"
        assert await asyncio.get_running_loop().sock_recv(right, 1) == b""
        right.close()
        await task


async def test_a_silent_splice_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnel, "IDLE_TIMEOUT_S", 0.01)
    async with spliced() as (_, _, task):
        await until(task.done, "the splice to end")
        assert task.exception() is None


async def test_a_request_fails_with_the_reason_why_its_tunnel_did(zeromq: Mesh) -> None:
    class NoRelay(EveryPeerTunneled):
        async def dial(self, *_: str) -> socket.socket:
            raise ConnectionError("the relay is down")

    a = await zeromq.open("a", tunnels=NoRelay(lambda: a))
    await zeromq.open("b")
    with pytest.raises(Unreachable, match="the relay is down"):
        await a["inference"].request("b", "echo", b"")


async def test_a_silent_tunnel_is_not_blamed_on_its_local_address(zeromq):
    class SilentRelay(EveryPeerTunneled):
        async def dial(self, *_):
            await asyncio.Future()

    a = await zeromq.open("a", tunnels=SilentRelay(lambda: a))
    # ZeroMQ keeps the longer timeout, so that the channel is the one to give up.
    a["inference"].peers._timing = structs.replace(FAST, handshake_s=0.1)
    await zeromq.open("b")
    with pytest.raises(Unreachable, match="no connection through the relay"):
        await a["inference"].request("b", "echo", b"")


async def test_only_a_persistent_connection_stays_open_while_idle(zeromq: Mesh) -> None:
    class KeepsRelay(EveryPeerTunneled):
        def is_persistent(self, peer: str) -> bool:
            return peer == "relay"

    a = await zeromq.open("a", tunnels=KeepsRelay(lambda: a), timing=structs.replace(FAST, idle_s=0.1))
    for peer in ("relay", "other"):
        await zeromq.open(peer)
        await a["inference"].request(peer, "echo", b"")
    await until(lambda: not a["inference"].is_linked("other"), "the idle connection to close")
    assert a["inference"].is_linked("relay")
