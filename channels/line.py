"""A line: one TCP connection to a peer, driven by the loop itself, for messages that somebody waits for one by one.

ZeroMQ hands each packet to a thread of its own, at both ends. Where much travels that costs little; a message that
travels alone waits for those threads to wake up: there and back it takes five times as long as on a line, and five
times the processor time. A line has none of what a channel does for its messages: no deadlines, no statistics, no
chunks. It keeps their order, and loses those that were under way when it ends.

    length (4 bytes, little-endian) | kind (1 byte) | body

With a key, kind and body are sealed by ChaCha20-Poly1305 (RFC 8439), under a nonce that counts each side's frames.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from channels.socket import hear_first, hear_no_more

#: A frame beyond this is none of ours.
LARGEST = 8 << 20
#: What waits for a peer that takes nothing; beyond it, messages are dropped.
WAITING = 8 << 20
#: A peer that acknowledges nothing for so long is not reached by this way any more. (Linux only.)
SILENCE_MS = 1500
#: What is read at once: little, unless much comes by an urgent line. Memory for much may come from the system each
#: time, and go back, which takes longer than all the rest.
_READ, _READ_MUCH = 16 << 10, 256 << 10


class Cipher(Protocol):
    """What seals; `cryptography`'s ChaCha20Poly1305 is one."""

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """Seal."""
        ...

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """Open; raises what is not sealed so."""
        ...


class Line:
    """A connection that is up, and all its socket's from now on. Nothing is read before `listen`.

    `ended()` is called once, from the loop, when the other side or the network ends it; not after `close`. Exactly one
    of the two sides `called`.
    """

    def __init__(
        self, connection: socket.socket, ended: Callable[[], None], *, called: bool, cipher: Cipher | None = None
    ) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if sys.platform == "linux":
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_MS)
        self._connection = connection
        self._descriptor = connection.fileno()
        self._loop = asyncio.get_running_loop()
        self._take: Callable[[int, bytes], None] | None = None
        self._drained: Callable[[], None] | None = None
        self._read_bytes = self._read_most = _READ
        self._ended = ended
        self._cipher = cipher
        self._sent, self._received = (0, 1) if called else (1, 0)  # nonces; each side's are odd or even
        self.unsent = bytearray()  # for a peer that takes nothing more just now
        self._part = bytearray()  # of a frame that has not come whole
        self._missing = 0  # bytes until it has
        self._is_closed = False
        self.count = 0  # messages, both ways

    def listen(
        self, take: Callable[[int, bytes], None], drained: Callable[[], None] | None = None, *, urgent: bool = True
    ) -> None:
        """Hand `take` the kind and body of each message from now on, those that came before included.

        `drained()` is called after all that came at once. urgent: bulk on this loop gives way to it.
        """
        if not self._is_closed:
            self._take, self._drained = take, drained
            self._loop.add_reader(self._descriptor, self._read)
            if urgent:
                self._read_most = _READ_MUCH
                hear_first(self._loop, self._descriptor)

    def send(self, kind: int, body: bytes) -> bool:
        """Send at once; False if it was dropped, for the peer takes nothing or the line has ended."""
        if self._is_closed or len(self.unsent) > WAITING:
            return False
        if self._cipher is None:
            frame = b"%b%c%b" % ((len(body) + 1).to_bytes(4, "little"), kind, body)
        else:
            sealed = self._cipher.encrypt(self._sent.to_bytes(12, "little"), b"%c%b" % (kind, body), None)
            self._sent += 2
            frame = len(sealed).to_bytes(4, "little") + sealed
        self.count += 1
        if self.unsent:
            self.unsent += frame
            return True
        try:
            sent = self._connection.send(frame)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError:
            self._loop.call_soon(self._end)  # who sends is in the middle of something
            return False
        if sent < len(frame):
            self.unsent += frame[sent:]
            self._loop.add_writer(self._descriptor, self._write)
        return True

    def close(self) -> None:
        """End it."""
        if not self._is_closed:
            self._is_closed = True
            hear_no_more(self._loop, self._descriptor)
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_writer(self._descriptor)
            self._connection.close()

    def _end(self) -> None:
        if not self._is_closed:
            self.close()
            self._ended()

    def _write(self) -> None:
        try:
            sent = self._connection.send(self.unsent)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self._end()
            return
        del self.unsent[:sent]
        if not self.unsent:
            self._loop.remove_writer(self._descriptor)

    def _read(self) -> None:
        try:
            data = self._connection.recv(self._read_bytes)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            data = b""
        if not data:
            self._end()
            return
        self._read_bytes = _READ if len(data) < self._read_bytes else self._read_most
        self._split(data)
        if self._drained is not None:
            self._drained()

    def _split(self, data: bytes) -> None:
        if self._part:
            self._part += data
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = bytes(self._part)
            self._part.clear()
        at, size, take = 0, len(data), self._take
        while size - at >= 4:
            end = at + 4 + int.from_bytes(data[at : at + 4], "little")
            if end > size:
                if end - at > LARGEST:
                    self._end()
                    return
                self._missing = end - size
                break
            frame = data[at + 4 : end]
            if self._cipher is not None:
                try:
                    frame = self._cipher.decrypt(self._received.to_bytes(12, "little"), frame, None)
                except Exception:  # it was changed on the way
                    self._end()
                    return
                self._received += 2
            at = end
            self.count += 1
            if frame and take is not None:
                take(frame[0], frame[1:])
            if self._is_closed:  # `take` may have
                return
        else:
            self._missing = 1  # at least, of the length
        if at < size:
            self._part += data[at:]


def cipher_for(key: bytes) -> Cipher | None:
    """What seals a line with 32 bytes that both sides know; without any it stays open."""
    if not key:
        return None
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

    return ChaCha20Poly1305(key)


async def receive_exactly(connection: socket.socket, size: int) -> bytes:
    """The first bytes of a connection. Raises OSError if it ends before."""
    loop, received = asyncio.get_running_loop(), b""
    while len(received) < size:
        some = await loop.sock_recv(connection, size - len(received))
        if not some:
            raise ConnectionResetError("it ended before it had begun")
        received += some
    return received


async def connect(host: str, port: int, hello: bytes) -> socket.socket:
    """A connection whose first bytes are `hello`. Raises OSError."""
    loop = asyncio.get_running_loop()
    (family, _, _, _, address), *_ = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, address)
        await loop.sock_sendall(connection, hello)
    except BaseException:
        with suppress(OSError):
            connection.close()
        raise
    return connection
