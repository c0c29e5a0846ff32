"""Framed TCP connections over real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from channels import framed_tcp
from channels.framed_tcp import FramedConnection
from tests.support.waiting import until

Message = tuple[int, bytes]


class Ends:
    """Both ends of a connection; `received` records the frames that arrive at `there`."""

    def __init__(self, key: bytes = b"") -> None:
        self.sockets = _pair()
        self.ended: list[str] = []
        self.received: list[Message] = []
        cipher = ChaCha20Poly1305(key) if key else None
        here, there = self.sockets
        self.here = FramedConnection(here, lambda: self.ended.append("here"), initiator=True, cipher=cipher)
        self.there = FramedConnection(there, lambda: self.ended.append("there"), initiator=False, cipher=cipher)

    def listen(self) -> None:
        self.there.listen(lambda kind, body: self.received.append((kind, body)))

    def close(self) -> None:
        self.here.close()
        self.there.close()


def _pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        here = socket.create_connection(listener.getsockname())
        return here, listener.accept()[0]


@pytest.fixture
async def ends(request: pytest.FixtureRequest) -> AsyncIterator[Ends]:
    ends = Ends(getattr(request, "param", b""))
    yield ends
    ends.close()


both = pytest.mark.parametrize("ends", [b"", bytes(32)], indirect=True, ids=["plain", "sealed"])


@both
async def test_messages_of_all_sizes_arrive_in_order_both_ways(ends: Ends) -> None:
    sizes = [0, 1, 3, 70_000, 2, 1_500_000, 0, 5, *range(200)]
    sent = [(number % 5, bytes([number % 251]) * size) for number, size in enumerate(sizes)]
    assert all(ends.here.send(*message) for message in sent[:10])
    ends.listen()  # earlier frames are delivered too
    assert all(ends.here.send(*message) for message in sent[10:])
    await until(lambda: len(ends.received) == len(sent), "all of them")
    assert ends.received == sent
    back: list[Message] = []
    ends.here.listen(lambda kind, body: back.append((kind, body)))
    assert ends.there.send(7, b"back")
    await until(lambda: back, "the answer")
    assert back == [(7, b"back")]
    assert ends.ended == []


@both
async def test_close_is_reported_to_the_other_side_once(ends: Ends) -> None:
    ends.listen()
    assert ends.here.send(1, b"last")
    ends.here.close()
    assert not ends.here.send(1, b"too late")
    await until(lambda: ends.ended, "the close notification")
    assert not ends.there.send(1, b"nobody hears it")
    await asyncio.sleep(0)
    assert (ends.ended, ends.received) == (["there"], [(1, b"last")])


async def test_send_buffer_is_bounded_if_the_peer_does_not_read(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(framed_tcp, "MAX_UNSENT_BYTES", 1 << 20)
    sent = 0
    while ends.here.send(0, bytes(100_000)):
        sent += 1
        assert sent < 1000, "the buffer must be bounded"
    ends.listen()
    await until(lambda: len(ends.received) == sent, "exactly the accepted frames")
    assert ends.here.send(0, b"again")


@pytest.mark.parametrize("ends", [bytes(32)], indirect=True)
async def test_tampered_frame_closes_an_encrypted_link(ends: Ends) -> None:
    ends.listen()
    ends.sockets[0].send((20).to_bytes(4, "little") + bytes(20))
    await until(lambda: ends.ended, "the end")
    assert (ends.ended, ends.received) == (["there"], [])


async def test_a_frame_of_absurd_length_ends_the_link(ends: Ends) -> None:
    ends.listen()
    ends.sockets[0].send(b"\xff" * 50)
    await until(lambda: ends.ended, "the end")
    assert (ends.ended, ends.received) == (["there"], [])
