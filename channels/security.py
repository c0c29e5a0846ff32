"""CURVE encryption and peer authentication.

CurveZMQ (RFC 26) encrypts and authenticates each connection, and ZAP (RFC 27) lets us authorize client keys. Each
context has a `ZapHandler`, which rejects unknown keys and maps known ones to node ids. The wire then rejects a
connection whose routing id names a different node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec
import zmq
from zmq.utils import z85

from channels.socket import LoopSocket

WAITING_MAX = 64  # concurrent handshakes with unknown keys; further ones are rejected immediately
RECHECK_S = 0.02


class Security(msgspec.Struct, frozen=True, kw_only=True):
    """The node's key pair and peer allowlist. Keys are 32 raw bytes or 40 bytes of Z85.

    allowed: maps a client's raw public key to its node id, or to None to reject it. Called on the event loop for each
    connection. To expel a peer, return None and call `Channels.drop_peer`.
    key_wait_s: how long a handshake waits for the peer's key to become known, in either direction.
    belongs: whether a node is still a member. Checked at a connection's first message, as the handshake may be old.
    send_introduction: called with a peer's id before connecting, to introduce this node to it.
    """

    public_key: bytes
    secret_key: bytes
    allowed: Callable[[bytes], str | None]
    key_wait_s: float = 0.0
    belongs: Callable[[str], bool] = lambda _: True
    send_introduction: Callable[[str], None] = lambda _: None

    def __repr__(self) -> str:
        """Omit the secret key."""
        return f"Security(public_key={self.public_key!r})"


def new_keys() -> tuple[bytes, bytes]:
    """A fresh (public, secret) pair of raw 32-byte Curve25519 keys."""
    public, secret = zmq.curve_keypair()
    return z85.decode(public), z85.decode(secret)


class ZapHandler:
    """The ZAP handler of one context.

    A bounded number of handshakes with unknown keys are held and rechecked, without blocking other handshakes.
    """

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], loop: asyncio.AbstractEventLoop, security: Security
    ) -> None:
        self._allowed = security.allowed
        self._timeout_s = security.key_wait_s
        self._loop = loop
        self._waiting: list[tuple[bytes, bytes, bytes, float]] = []  # sender, request id, key, until
        self._timer: asyncio.TimerHandle | None = None
        self._socket = context.socket(zmq.ROUTER)
        self._socket.linger = 0
        self._socket.bind("inproc://zeromq.zap.01")
        self._loop_socket = LoopSocket(self._socket, loop, self._handle, lambda: None)

    def _handle(self, sender: bytes) -> None:
        frames = self._socket.recv_multipart(zmq.NOBLOCK)
        # [empty, version, request id, domain, address, identity, mechanism, credentials...] (RFC 27)
        if len(frames) < 7:
            return
        version, request_id, mechanism, credentials = frames[1], frames[2], frames[6], frames[7:]
        node_id = None
        if version == b"1.0" and mechanism == b"CURVE" and len(credentials) == 1:
            node_id = self._holder(credentials[0])
            if node_id is None and self._timeout_s > 0 and len(self._waiting) < WAITING_MAX:
                until = self._loop.time() + self._timeout_s
                self._waiting.append((sender, request_id, credentials[0], until))
                self._timer = self._timer or self._loop.call_later(RECHECK_S, self._recheck)
                return
        self._reply(sender, request_id, node_id)

    def _recheck(self) -> None:
        now, waiting = self._loop.time(), self._waiting
        self._waiting = []
        for sender, request_id, key, until in waiting:
            node_id = self._holder(key)
            if node_id is None and now < until:
                self._waiting.append((sender, request_id, key, until))
            else:
                self._reply(sender, request_id, node_id)
        self._timer = self._loop.call_later(RECHECK_S, self._recheck) if self._waiting else None

    def _holder(self, key: bytes) -> str | None:
        try:
            return self._allowed(key)
        except Exception:
            return None  # fail closed

    def _reply(self, sender: bytes, request_id: bytes, node_id: str | None) -> None:
        status, text, user = (b"400", b"unknown key", b"") if node_id is None else (b"200", b"", node_id.encode())
        self._socket.send_multipart([sender, b"", b"1.0", request_id, status, text, user, b""], zmq.NOBLOCK)
        self._loop_socket.check()

    def close(self) -> None:
        """Stop the handler; sockets with an enforced ZAP domain then reject all connections."""
        if self._timer is not None:
            self._timer.cancel()
        self._loop_socket.close()
        self._socket.close()
