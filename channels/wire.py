"""The wire interface: carries opaque packets between nodes for one channel.

`zmq_wire` implements it with sockets, and `memory` with fault injection. A wire may drop, delay or duplicate packets
and lose a path at any time. It preserves order within a path unless configured to reorder.
"""

from __future__ import annotations

import math
from typing import Any, Literal, Protocol, TypeAlias

#: Send results. sent: accepted.   full: retry after `on_drained`.   gone: the path is down.
Bytes: TypeAlias = bytes | memoryview
Sent: TypeAlias = Literal["sent", "full", "gone"]


class Path:
    """One outbound or inbound connection to a peer.

    `link` is the wire's handle for the connection. A path is never reused after it goes down.
    """

    __slots__ = (
        "address",
        "consumed",
        "credit",
        "expiring",
        "link",
        "opened_at",
        "outbound",
        "owner",
        "peer",
        "persistent",
        "received_before",
        "silent_intervals",
        "source",
        "up",
    )

    def __init__(self, peer: str, link: Any, *, outbound: bool, address: str, opened_at: float) -> None:
        self.peer = peer
        self.link = link
        self.outbound = outbound
        self.address = address
        self.up = not outbound
        self.opened_at = opened_at
        self.owner: Any = None  # the channel's record of the peer
        self.persistent = False  # stays open while idle
        self.expiring = False  # its route is about to close, but still works
        self.received_before = 0  # messages from the peer, on any path, before this one came up
        self.source = -1  # the connection's file descriptor, if it has one
        # See `channels.heartbeats`.
        self.credit = math.inf  # bytes that we may send; inf: the peer has not announced heartbeats
        self.consumed = 0  # credit to return to the peer
        self.silent_intervals = 0


class Receiver(Protocol):
    """Callbacks from a wire to its channel, all made on the event loop."""

    def on_packet(self, path: Path, frame: Bytes, body: Bytes | None) -> None:
        """Handle a packet; `body` is its optional second frame."""
        ...

    def on_up(self, path: Path) -> None:
        """Handle a newly established outbound or inbound path."""
        ...

    def on_down(self, path: Path, why: str) -> None:
        """Handle the permanent loss of a path."""
        ...

    def on_drained(self, again: bool = False) -> None:
        """Flush responses and retry full paths, after all packets of a wake-up have been delivered.

        `again` means that another call will follow in the next loop iteration.
        """
        ...

    def on_garbage(self, reason: str) -> None:
        """Record dropped input that was not a valid packet from a peer."""
        ...


class Wire(Protocol):
    """Carries packets for one channel."""

    address: str

    def connect(self, peer: str, address: str, key: bytes | None) -> Path:
        """Start opening a path; `on_up` is called when it is ready."""
        ...

    def send(self, path: Path, frame: bytes, body: Bytes | None = None) -> Sent:
        """Send one packet without blocking."""
        ...

    def flushed(self) -> None:
        """Signal the end of a batch of sends."""
        ...

    def disconnect(self, path: Path) -> None:
        """Close a path without calling `on_down`. Unsent packets are dropped."""
        ...

    def close(self) -> None:
        """Close all paths and release the address."""
        ...
