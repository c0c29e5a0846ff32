"""A framed TCP connection driven by the event loop: the carrier of direct links and relay sessions.

It keeps frames in order and loses those in flight when it closes. Deadlines, statistics and chunking are the channel's.

    length (4 bytes, little-endian) | kind (1 byte) | body

With a key, kind and body are encrypted with ChaCha20-Poly1305 (RFC 8439); the nonce counts each side's frames.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Protocol

from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from channels.socket import mark_urgent, unmark_urgent

#: A longer frame is a protocol error.
MAX_FRAME_BYTES = 8 << 20
#: Send buffer for a peer that is not reading; further frames are refused.
MAX_UNSENT_BYTES = 8 << 20
#: By default, the connection fails if TCP gets no acknowledgment for this long (Linux only).
ACK_TIMEOUT_S = 1.5
#: Read sizes. Only a busy urgent connection uses the large one: its buffer may be mapped and unmapped on every read,
#: which costs more than the rest of the work.
_READ, _READ_MUCH = 16 << 10, 256 << 10


class Cipher(Protocol):
    """An AEAD cipher, such as `cryptography`'s ChaCha20Poly1305."""

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """Encrypt and authenticate."""
        ...

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """Decrypt; raises if authentication fails."""
        ...


class FramedConnection:
    """Owns a connected socket. Nothing is read before `listen`.

    `ended()` is called once, from the loop, when the peer or the network closes the connection; never after `close`.
    Exactly one side is the `initiator`.
    """

    def __init__(
        self,
        connection: socket.socket,
        ended: Callable[[], None],
        *,
        initiator: bool,
        cipher: Cipher | None = None,
        ack_timeout_s: float = ACK_TIMEOUT_S,
    ) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if sys.platform == "linux":
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(ack_timeout_s * 1000))
        self._connection = connection
        self._descriptor = connection.fileno()
        self._loop = asyncio.get_running_loop()
        self._take: Callable[[int, bytes], None] | None = None
        self._drained: Callable[[], None] | None = None
        self._read_bytes = self._read_most = _READ
        self._ended = ended
        self._cipher = cipher
        self._sent, self._received = (0, 1) if initiator else (1, 0)  # nonces; each side's are odd or even
        self.unsent = bytearray()  # bytes that the socket has not accepted yet
        self._part = bytearray()  # a partially received frame
        self._missing = 0  # bytes needed to complete it
        self._is_closed = False
        self.count = 0  # messages, both ways

    def listen(
        self, take: Callable[[int, bytes], None], drained: Callable[[], None] | None = None, *, urgent: bool = True
    ) -> None:
        """Pass the kind and body of each frame to `take`, including frames that have already arrived.

        `drained()` is called after each read. urgent: bulk traffic on this loop yields to this connection.
        """
        if not self._is_closed:
            self._take, self._drained = take, drained
            self._loop.add_reader(self._descriptor, self._read)
            if urgent:
                self._read_most = _READ_MUCH
                mark_urgent(self._loop, self._descriptor)

    def send(self, kind: int, body: bytes) -> bool:
        """Send immediately. Returns False if the send buffer is full or the connection is closed."""
        if self._is_closed or len(self.unsent) > MAX_UNSENT_BYTES:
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
        except BlockingIOError, InterruptedError:
            sent = 0
        except OSError:
            self._loop.call_soon(self._end)  # deferred, to avoid re-entering the sender
            return False
        if sent < len(frame):
            self.unsent += frame[sent:]
            self._loop.add_writer(self._descriptor, self._write)
        return True

    def close(self) -> None:
        """Close the connection."""
        if not self._is_closed:
            self._is_closed = True
            unmark_urgent(self._loop, self._descriptor)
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
        except BlockingIOError, InterruptedError:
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
        except BlockingIOError, InterruptedError:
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
                if end - at > MAX_FRAME_BYTES:
                    self._end()
                    return
                self._missing = end - size
                break
            frame = data[at + 4 : end]
            if self._cipher is not None:
                try:
                    frame = self._cipher.decrypt(self._received.to_bytes(12, "little"), frame, None)
                except Exception:  # modified in transit
                    self._end()
                    return
                self._received += 2
            at = end
            self.count += 1
            if frame and take is not None:
                take(frame[0], frame[1:])
            if self._is_closed:  # `take` may have closed the connection
                return
        else:
            self._missing = 1  # the length prefix is incomplete
        if at < size:
            self._part += data[at:]


def cipher_for(key: bytes) -> Cipher | None:
    """The cipher for a shared 32-byte key, or None for an empty key."""
    if not key:
        return None
    return ChaCha20Poly1305(key)
