"""The public interface of the channels.

`zeromq` implements it between processes, and `memory` within one process, with seeded fault injection. Both pass the
same contract tests (`tests/channels`). Bodies are opaque bytes at this layer.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

import msgspec

from channels.errors import Fault

if TYPE_CHECKING:
    from channels.framed_tcp import Cipher

ChannelName: TypeAlias = Literal["inference", "coordination", "telemetry", "real_time"]
CHANNEL_NAMES: tuple[ChannelName, ...] = ("inference", "coordination", "telemetry", "real_time")

MakeError: TypeAlias = Callable[[Fault], Exception]


class Incoming(msgspec.Struct, gc=False):
    """One request or event as its handler sees it.

    `peer` is the sender's node id as the link knows it; `deadline` is on the running loop's clock (`loop.time()`),
    whatever the sender's wall clock says; `stream` is true if the caller asked for a streamed reply; `context`
    carries trace headers. (A struct because it is made for every message: 0.1 us instead of 0.5.)
    """

    channel: ChannelName
    peer: str
    command: str
    body: bytes
    deadline: float
    stream: bool = False
    context: Mapping[str, str] | None = None


class Load(msgspec.Struct, frozen=True):
    """The traffic to one peer: the reliable bytes that it has not acknowledged, and the share of its request window."""

    unacked_bytes: int = 0
    window_used: float = 0.0


#: A handler's result: bytes (the fast path, without a task), an awaitable of bytes, an async iterator of bytes for a
#: stream, or None for a cast. A handler rejects a request by raising `FaultError`.
type Reply = bytes | Awaitable[bytes | None] | AsyncIterator[bytes] | None
Handler: TypeAlias = Callable[[Incoming], Reply]
Subscriber: TypeAlias = Callable[[str, str, bytes], None]  # (peer, topic, body); must not block


class FaultError(Exception):
    """Raised by a handler to answer with exactly this fault; any other exception becomes code `internal`."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.message)
        self.fault = fault


class Channel(Protocol):
    """One channel. `peer` is a node id registered with `Channels.set_peer`.

    Methods raise the errors in `channels.errors`, or those created by a custom `make_error`.
    """

    name: ChannelName
    address: str  # what peers connect to, "tcp://host:port" or "memory://…"

    def request(
        self,
        peer: str,
        command: str,
        body: bytes,
        *,
        timeout_s: float = 30.0,
        context: Mapping[str, str] | None = None,
    ) -> Awaitable[bytes]:
        """Send a request and await its response. Cancelling the awaitable cancels the handler at the peer."""
        ...

    def stream(
        self,
        peer: str,
        command: str,
        body: bytes,
        *,
        timeout_s: float = 30.0,
        context: Mapping[str, str] | None = None,
    ) -> AsyncIterator[bytes]:
        """Send a request and iterate over its streamed response. Closing the iterator cancels the request."""
        ...

    def cast(self, peer: str, command: str, body: bytes, *, timeout_s: float = 30.0, key: str = "") -> Awaitable[None]:
        """Send a one-way message. Resolves when acknowledged (coordination) or queued (other channels).

        On real_time, only the newest queued message per `key` is sent; the key defaults to the command.
        """
        ...

    def tell(self, peer: str, command: str, body: bytes) -> bool:
        """Send a best-effort, ordered message; if it cannot be queued now, drop it.

        For protocols that do their own retries. Returns whether a link accepted it, which does not guarantee delivery.
        """
        ...

    def serving(self) -> list[str]:
        """The commands of the requests and streams that handlers are working on."""
        ...

    def in_flight_with(self, peer: str) -> list[str]:
        """The commands of the unfinished requests to and from a peer. Our plain requests are listed as ""."""
        ...

    def expire_links(self, peer: str) -> None:
        """Mark the links to a peer for `replace_link`. Until then they survive a change of its address."""
        ...

    def replace_link(self, peer: str, *, dial: bool) -> bool:
        """Move from an expiring link to a new one without failing any request. Repeat until it returns True."""
        ...

    def has_unsent_chunks(self) -> bool:
        """Whether part of a large body is still queued, so that a later small message would overtake it."""
        ...

    def transferred_at(self, peer: str) -> float:
        """When part of a large body to or from the peer last arrived, on the monotonic clock; -inf if never."""
        ...

    def is_linked(self, peer: str) -> bool:
        """Whether a link to the peer is up. This does not prove that the peer is alive."""
        ...

    def load(self, peer: str) -> Load:
        """The traffic in flight to a peer, for senders that must leave room for others."""
        ...

    def publish(self, topic: str, body: bytes, *, retain: bool = True) -> None:
        """Send to every subscribed peer under the channel's loss rule; never blocks, never raises for a slow peer.

        retain: whether later subscribers can replay the message.
        """
        ...

    def subscribe(self, topic: str, subscriber: Subscriber) -> Callable[[], None]:
        """Subscribe to `topic` and its subtopics. Returns an unsubscribe function."""
        ...

    def on_frequent_peer(self, callback: Callable[[str], None] | None) -> None:
        """Call `callback(peer)` when a direct link to a peer would pay off; None stops that."""
        ...

    def add_direct_link(self, peer: str, connection: socket.socket, cipher: Cipher | None, *, initiator: bool) -> None:
        """Use this connection as a direct link to a peer, or close it. The peer does the same.

        Exactly one of the two is the `initiator`, and both have the same `cipher`.
        """
        ...

    def statistics(self) -> dict[str, Any]:
        """Counters since opening: sent, received (messages, bytes), dropped by reason, in flight, queue depth."""
        ...


class Channels(Protocol):
    """The four channels of one node, opened and closed together."""

    node_id: str
    addresses: dict[ChannelName, str]

    def __getitem__(self, name: ChannelName) -> Channel:
        """The channel of that name."""
        ...

    def set_peer(self, peer: str, addresses: Mapping[ChannelName, str], key: bytes | None = None) -> None:
        """Register a peer or update its addresses. Links open on first use. `key` is its CURVE public key."""
        ...

    def drop_peer(self, peer: str) -> None:
        """Remove a peer: close its links and fail its pending requests with `Unreachable`."""
        ...

    def reset_links(self, why: str) -> set[str]:
        """Close all links as lost, because their route has failed. Return the peers that were in use."""
        ...

    def peers(self) -> frozenset[str]:
        """Return the ids of the registered peers."""
        ...

    def statistics(self) -> dict[ChannelName, dict[str, Any]]:
        """Each channel's statistics."""
        ...

    async def close(self) -> None:
        """Close all links and sockets; pending requests fail with `Closed`. Idempotent."""
        ...
