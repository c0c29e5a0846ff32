"""Direct links over real sockets: link failures are invisible to callers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from hypothesis import given
from hypothesis import strategies as st

from channels import direct_link_pool, outbox
from channels.direct_link import MAX_BUFFERED, SPAN, DirectLink, ReorderBuffer
from channels.errors import Unreachable
from channels.framed_tcp import FramedConnection
from channels.router import Router
from channels.transport import ChannelName, Incoming
from tests.channels.conftest import Mesh
from tests.support.waiting import until


class NodePair:
    """Nodes a and b; `received` records the bodies passed to b's handler."""

    def __init__(self) -> None:
        self.mesh = Mesh("zeromq")
        self.received: list[bytes] = []
        self.gate = asyncio.Event()
        self.gate.set()

    async def open(self) -> None:
        self.a = await self.mesh.open("a")
        self.b = await self.mesh.open("b", self._answer)

    def _answer(self, incoming: Incoming) -> Any:
        if incoming.command != "link":
            self.received.append(incoming.body)
        return self._late(incoming.body) if incoming.command == "late" else incoming.body

    async def _late(self, body: bytes) -> bytes:
        await self.gate.wait()
        return body

    async def add_direct_link(self, name: ChannelName = "inference", key: bytes = b"") -> tuple[DirectLink, DirectLink]:
        """Open a direct link between the nodes and return both ends."""
        await self.a[name].request("b", "link", b"")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            here = socket.create_connection(listener.getsockname())
            there = listener.accept()[0]
        for node, peer, end in ((self.a, "b", here), (self.b, "a", there)):
            node[name].add_direct_link(peer, end, ChaCha20Poly1305(key) if key else None, initiator=end is here)
        return link_of(self.a[name], "b"), link_of(self.b[name], "a")

    def count(self, name: ChannelName = "inference") -> int:
        return self.a[name].statistics()["short_ways"] + self.b[name].statistics()["short_ways"]


def link_of(channel: Router, peer: str) -> DirectLink:
    known = channel.peers.get(peer)
    assert known is not None
    assert known.direct_link is not None
    return known.direct_link


def tcp_of(direct_link: DirectLink) -> FramedConnection:
    return direct_link._tcp


def cut(direct_link: DirectLink) -> None:
    """Simulate a network failure of the link's TCP connection."""
    with suppress(OSError):  # it may have timed out on a busy machine
        tcp_of(direct_link)._connection.shutdown(socket.SHUT_RDWR)


@pytest.fixture
async def two() -> AsyncIterator[NodePair]:
    two = NodePair()
    await two.open()
    yield two
    await two.mesh.close()


@pytest.mark.parametrize("key", [b"", bytes(32)], ids=["plain", "sealed"])
async def test_single_calls_use_the_link_and_large_ones_use_zeromq(two: NodePair, key: bytes) -> None:
    link, _ = await two.add_direct_link(key=key)
    channel = two.a["inference"]
    for number in range(20):
        assert await channel.request("b", "echo", b"%d" % number) == b"%d" % number
    over_link = tcp_of(link).count
    assert over_link >= 38  # all but the first packet of each side
    large = bytes(3_000_000)
    responses = await asyncio.gather(
        *(channel.request("b", "echo", large if number % 50 == 0 else b"%d" % number) for number in range(300))
    )
    assert [len(response) for response in responses] == [len(large) if n % 50 == 0 else len(str(n)) for n in range(300)]
    assert tcp_of(link).count < over_link + 600
    assert two.count() == 2


async def test_order_holds_while_links_come_and_go(two: NodePair) -> None:
    """Coordination messages arrive once and in order over either connection."""
    channel, sent = two.a["coordination"], 0
    direct_links: list[DirectLink] = []
    await channel.request("b", "link", b"")
    for turn in range(60):
        if turn % 20 == 5:
            direct_links.append((await two.add_direct_link("coordination"))[0])
        if turn % 20 == 15:
            cut(direct_links[-1])
        for size in (0, 20_000, 0, 0, 40_000, 0):
            assert channel.tell("b", "told", b"%d" % sent + bytes(size))
            sent += 1
            if turn % 3:
                await asyncio.sleep(0)  # a packet of its own
    await until(lambda: len(two.received) >= sent, "all of them")
    assert all(tcp_of(link).count > 10 for link in direct_links)
    assert [int(body.rstrip(b"\0")) for body in two.received] == list(range(sent))


async def test_a_call_is_answered_once_though_its_link_is_lost(two: NodePair) -> None:
    link, _ = await two.add_direct_link()
    await two.a["inference"].request("b", "link", b"")
    two.gate.clear()
    two.b["inference"]._direct_links._send_ack = lambda _: None  # a does not know yet that b has them
    calls = []
    for number in range(5):
        calls.append(asyncio.ensure_future(two.a["inference"].request("b", "late", b"%d" % number)))
        await until(lambda count=number + 1: len(two.received) == count, "the call")
    assert link._unacked  # will be sent again
    cut(link)
    await until(lambda: two.count() == 0, "both to notice")
    two.gate.set()
    assert await asyncio.gather(*calls) == [b"0", b"1", b"2", b"3", b"4"]
    assert two.received == [b"0", b"1", b"2", b"3", b"4"]


async def test_call_over_the_link_fails_when_the_peer_is_lost(two: NodePair) -> None:
    link, _ = await two.add_direct_link()
    await two.a["inference"].request("b", "link", b"")
    two.gate.clear()
    call = asyncio.ensure_future(two.a["inference"].request("b", "late", b"x"))
    await until(lambda: two.received, "the call")
    await two.b.close()
    with pytest.raises(Unreachable):
        await call
    assert tcp_of(link)._is_closed
    assert two.a["inference"].statistics()["short_ways"] == 0


async def test_final_responses_arrive_after_the_link_closes(two: NodePair) -> None:
    await two.add_direct_link()
    channel = two.a["inference"]
    await channel.request("b", "link", b"")
    two.gate.clear()
    call = asyncio.ensure_future(channel.request("b", "late", b"x"))
    await until(lambda: two.received, "the call")
    link = link_of(two.b["inference"], "a")
    tcp_of(link).send = lambda _kind, _body: True  # type: ignore[method-assign]  # the network loses it
    two.gate.set()
    await until(lambda: link._unacked, "the answer to leave")
    closing = asyncio.ensure_future(two.b.close())
    assert await call == b"x"
    await closing


async def test_stuck_link_falls_back_to_zeromq(two: NodePair, monkeypatch: pytest.MonkeyPatch) -> None:
    _, there = await two.add_direct_link()
    assert await two.a["inference"].request("b", "echo", b"1") == b"1"
    monkeypatch.setattr(direct_link_pool, "ACK_TIMEOUT_S", 0.1)
    asyncio.get_running_loop().remove_reader(tcp_of(there)._descriptor)  # the far end stops reading
    calls = [two.a["inference"].request("b", "echo", b"%d" % number) for number in range(2, 200)]
    assert await asyncio.gather(*calls) == [b"%d" % number for number in range(2, 200)]
    assert two.received == [b"%d" % number for number in range(1, 200)]


async def test_a_peer_learns_over_zeromq_that_a_link_was_closed(two: NodePair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_link_pool, "ACK_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(direct_link_pool, "IDLE_TIMEOUT_S", 3600.0)
    here, there = await two.add_direct_link("coordination")
    channel = two.a["coordination"]
    await channel.request("b", "link", b"")
    asyncio.get_running_loop().remove_reader(tcp_of(there)._descriptor)  # as if a firewall dropped even the FIN
    assert channel.tell("b", "event", b"in flight")
    await until(lambda: here._unacked, "the event to leave")
    cut(here)
    await until(lambda: two.count("coordination") == 0 and two.received, "both ends to close")
    assert two.received == [b"in flight"]


async def test_corrupt_packet_only_closes_the_link(two: NodePair) -> None:
    link, _ = await two.add_direct_link()
    line = tcp_of(link)
    send = line.send

    def damage(kind: int, body: bytes) -> bool:
        return send(kind, b"\xc1" + body[1:])

    assert await two.a["inference"].request("b", "echo", b"1") == b"1"
    line.send = damage  # type: ignore[method-assign]  # corrupts packets
    assert await two.a["inference"].request("b", "echo", b"2") == b"2"
    assert two.b["inference"].statistics()["dropped"] == {"malformed": 1}
    assert two.received == [b"1", b"2"]
    await until(lambda: two.count() == 0, "the link to close")


async def test_idle_link_is_closed_and_active_link_is_not(two: NodePair, monkeypatch: pytest.MonkeyPatch) -> None:
    await two.add_direct_link()
    for _ in range(20):
        await two.a["inference"].request("b", "echo", b"")
        await asyncio.sleep(0.01)
    assert two.count() == 2
    monkeypatch.setattr(direct_link_pool, "IDLE_TIMEOUT_S", 0.2)
    await until(lambda: two.count() == 0, "the link to close")
    assert await two.a["inference"].request("b", "echo", b"again") == b"again"


async def test_slow_response_does_not_close_the_link(two: NodePair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer acknowledges the request long before it responds."""
    link, _ = await two.add_direct_link()
    await two.a["inference"].request("b", "echo", b"1")
    monkeypatch.setattr(direct_link_pool, "ACK_TIMEOUT_S", 60.0)
    two.gate.clear()
    call = asyncio.ensure_future(two.a["inference"].request("b", "late", b"2"))
    await until(lambda: not link._unacked, "the acknowledgment")
    assert not call.done()
    two.gate.set()
    assert await call == b"2"


async def test_links_are_limited_in_number_and_need_a_connected_peer(
    two: NodePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    frequent: list[str] = []
    two.a["inference"].on_frequent_peer(frequent.append)
    here, there = socket.socketpair()
    with there:
        two.a["inference"].add_direct_link("b", here, None, initiator=True)  # no link yet
        assert there.recv(1) == b""
    monkeypatch.setattr(outbox, "FREQUENT_PACKETS", 2)
    while not frequent:
        await two.a["inference"].request("b", "echo", b"")
    assert frequent == ["b"]
    monkeypatch.setattr(direct_link_pool, "MAX_LINKS", 0)
    here, there = socket.socketpair()
    with there:
        two.a["inference"].add_direct_link("b", here, None, initiator=True)
        assert there.recv(1) == b""
    assert two.count() == 0


#: A count of packets sent without a link, then the packets sent with one (True: over the link).
stretches = st.tuples(st.integers(0, 3), st.lists(st.booleans(), max_size=20))


@given(st.lists(stretches, max_size=4), st.randoms(use_true_random=False))
def test_packets_from_both_connections_are_delivered_once_in_order(
    sent: list[tuple[int, list[bool]]], random: Any
) -> None:
    numbers = count()
    path: list[tuple[int, int]] = []  # (sequence, packet); sequence 0: unnumbered; (-1, n): link n closes
    lines: list[list[tuple[int, int]]] = []
    for turn, (alone, direct_links) in enumerate(sent):
        path += [(0, next(numbers)) for _ in range(alone)]
        packets = [((turn + 1) * SPAN + 1 + sequence, next(numbers)) for sequence in range(len(direct_links) + 1)]
        lines.append([packet for packet, is_short in zip(packets[1:], direct_links, strict=True) if is_short])
        path += [*(packet for packet in packets if packet not in lines[turn]), (-1, turn)]
    path.append((0, next(numbers)))
    over_link = [list(line) for line in lines]
    arrivals: ReorderBuffer[int] = ReorderBuffer()
    taken: list[int] = []
    while path:
        sequence, number = random.choice([link for link in (path, *lines) if link]).pop(0)
        if sequence < 0:
            path = [packet for packet in over_link[number] if packet[0] > arrivals.delivered] + path  # sent again
            del lines[number][random.randint(0, len(lines[number])) :]  # lost with the link
        else:
            taken += arrivals.add(sequence, number, 1) if sequence else [*arrivals.flush(), number]
    assert taken == list(range(next(numbers)))


def test_missing_packet_does_not_block_forever() -> None:
    arrivals: ReorderBuffer[int] = ReorderBuffer()
    assert list(arrivals.add(SPAN + 1, 1, 1)) == [1]
    assert not arrivals.add(SPAN + 3, 3, 1)
    assert not arrivals.add(2 * SPAN + 2, 12, 1)
    assert arrivals.add(2 * SPAN + 1, 11, 1) == [3, 11, 12]  # a new link: the gap will not be filled
    assert not arrivals.add(2 * SPAN + 4, 14, 1)
    assert not arrivals.add(3 * SPAN + 2, 22, 1)
    assert list(arrivals.flush()) == [14]
    assert not arrivals.add(2 * SPAN + 4, 14, 1)
    assert list(arrivals.add(3 * SPAN + 1, 21, 1)) == [21, 22]
    for sequence in range(MAX_BUFFERED + 1):
        assert not arrivals.is_overfull()
        arrivals.add(4 * SPAN + sequence + 2, sequence, 1)
    assert arrivals.is_overfull()
