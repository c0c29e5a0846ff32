"""Typed live values on a node's channels: `mesh.live`."""

from __future__ import annotations

import asyncio
import time
from bisect import insort
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, TypeAlias

import msgspec

from channels.spec import REAL_TIME, TELEMETRY
from channels.text import with_readable_text
from channels.transport import ChannelName
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.live.feeds import Source
from meshnode.core.live.protocol import LiveProtocol
from meshnode.core.logs import get_logger

log = get_logger("meshnode.live")


COMMANDS: dict[ChannelName, str] = {"real_time": "mesh.live", "telemetry": "mesh.live.telemetry"}
MAX_UPDATES_PER_S = 200  # of one `NodeWatch`; with more nodes, each reports less often
_HEADER_BYTES = 1024
MAX_BODY_BYTES = {spec.name: spec.body_bytes - _HEADER_BYTES for spec in (REAL_TIME, TELEMETRY)}

#: Sends without raising: (channel, peer, key, payload).
Cast: TypeAlias = Callable[[ChannelName, str, str, bytes], None]


@dataclass(frozen=True)
class Topic[T]:
    """A kind of live value.

    type: the type that msgspec decodes. interval_s: the least time between two updates to a watcher.
    is_shared, is_sampled: see `LiveProtocol.provide`.
    """

    name: str
    type: Any
    interval_s: float = 0.02
    is_shared: bool = False
    is_sampled: bool = False
    channel: ChannelName = "real_time"


class LiveValues:
    """Publishes this node's live values and watches those of other nodes. Use it on the node's loop."""

    def __init__(self, node_id: str, cast: Cast) -> None:
        self._node_id = node_id
        self._cast = cast
        self._hub_ranks: dict[str, int] = {}
        self._hubs_by_rank: dict[int, list[str]] = {}  # each sorted

    @cached_property
    def _protocols(self) -> dict[ChannelName, LiveProtocol]:
        loop, version = asyncio.get_running_loop(), time.time_ns() // 1000
        return {name: LiveProtocol(self._node_id, loop, partial(self._cast, name), version) for name in COMMANDS}

    def provide[T](self, topic: Topic[T], read: Callable[[], T | None]) -> Source:
        """Publish the result of `read`, which is called only when needed. A value that is too large counts as None."""

        def encoded() -> bytes | None:
            if (value := read()) is None:
                return None
            try:
                body = msgspec.msgpack.encode(value)
            except UnicodeEncodeError:
                body = msgspec.msgpack.encode(with_readable_text(value))
            return body if len(body) <= MAX_BODY_BYTES[topic.channel] else None

        protocol = self._protocols[topic.channel]
        return protocol.provide(topic.name, encoded, is_shared=topic.is_shared, is_sampled=topic.is_sampled)

    def watch[T](
        self, topic: Topic[T], listener: Callable[[str, T | None], None], *, node: str | None = None
    ) -> Callable[[], None]:
        """Call `listener(node_id, value)` on each change of one node's value, or else of any node's.

        It gets None when a value is withdrawn or expires. Returns a function that stops watching.
        """
        decoding = _decoding(topic, listener)
        return self._protocols[topic.channel].watch(topic.name, decoding, node=node, interval_s=topic.interval_s)

    def watch_nodes[T](self, topic: Topic[T], listener: Callable[[str, T | None], None]) -> NodeWatch:
        """Like `watch`, for a changing set of nodes, which is empty at first."""
        return NodeWatch(self._protocols[topic.channel], topic, _decoding(topic, listener))

    def receive(self, channel: ChannelName, peer: str, payload: bytes) -> None:
        """Handle a peer's message."""
        self._protocols[channel].receive(peer, payload)

    def set_hub_rank(self, node_id: str, rank: int | None) -> None:
        """Record how suitable a member is as a hub. Those of the lowest rank are used; None means never."""
        before = self._hub_ranks.get(node_id)
        if rank == before:
            return
        if before is not None:
            self._hubs_by_rank[self._hub_ranks.pop(node_id)].remove(node_id)
        if rank is not None:
            self._hub_ranks[node_id] = rank
            insort(self._hubs_by_rank.setdefault(rank, []), node_id)
        best = next((hubs for _, hubs in sorted(self._hubs_by_rank.items()) if hubs), [])
        for protocol in self._protocols.values():
            protocol.set_hubs(best)

    def forget(self, node_id: str) -> None:
        """Drop the values and watches of a member that has died or left."""
        for protocol in self._protocols.values():
            protocol.forget(node_id)

    def close(self) -> None:
        """Stop all traffic."""
        for protocol in self._protocols.values():
            protocol.close()


class NodeWatch:
    """Watches one topic at each of a set of nodes."""

    def __init__(
        self, protocol: LiveProtocol, topic: Topic[Any], listener: Callable[[str, bytes | None], None]
    ) -> None:
        self._protocol = protocol
        self._topic = topic
        self._listener = listener
        self._stops: dict[str, Callable[[], None]] = {}

    def set_nodes(self, node_ids: Collection[str]) -> None:
        """Replace the set. The listener gets None for each node that is dropped."""
        if self._stops.keys() == set(node_ids):
            return
        for node_id in self._stops.keys() - node_ids:
            self._stops.pop(node_id)()
            self._listener(node_id, None)
        name, interval_s = self._topic.name, max(self._topic.interval_s, len(node_ids) / MAX_UPDATES_PER_S)
        for node_id in node_ids:
            self._stops[node_id] = self._protocol.watch(name, self._listener, node=node_id, interval_s=interval_s)

    def close(self) -> None:
        """Stop watching."""
        self.set_nodes(())


def _decoding[T](topic: Topic[T], listener: Callable[[str, T | None], None]) -> Callable[[str, bytes | None], None]:
    decode = msgspec.msgpack.Decoder(topic.type).decode

    def receive(origin: str, body: bytes | None) -> None:
        try:
            value = None if body is None else decode(body)
        except UNDECODABLE as error:
            log.debug("cannot decode a live value", topic=topic.name, peer=origin, error=str(error))
            value = None
        listener(origin, value)

    return receive
