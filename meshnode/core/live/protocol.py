"""The state machine of live values on one node and channel."""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.live.feeds import HubFeed, Source
from meshnode.core.live.messages import MIN_INTERVAL_S, Announce, Clock, Message, Timer, Unwatch, Value, Watch
from meshnode.core.live.subscriptions import Listener, Subscription

SWEEP_S = 0.25
MAX_TOPICS = 4096  # that peers can make this node track

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode


class LiveProtocol:
    """Publishes, forwards and watches live values. It has no timer while nothing is watched or announced.

    send: called with a peer, a key and a payload. It may lose, delay, reorder or duplicate messages, and may replace a
    queued one by a later one with the same key. Messages to this node itself do not pass through it.
    first_version: should exceed the versions of this node's previous process. Otherwise watchers ignore its values
    until the old ones have expired.
    """

    def __init__(
        self, node_id: str, clock: Clock, send: Callable[[str, str, bytes], None], first_version: int = 1
    ) -> None:
        self._node_id = node_id
        self._clock = clock
        self._transmit = send
        self._versions = itertools.count(first_version)
        self._hubs: Sequence[str] = ()
        self._sources: dict[str, Source] = {}
        self._hub_feeds: dict[str, HubFeed] = {}
        self._subscriptions: dict[tuple[str | None, str], Subscription] = {}  # by node (None: the hub) and topic
        self._announced_to: dict[str, str] = {}  # the hub, by topic
        self._timer: Timer | None = None
        self._is_closed = False

    def provide(
        self, topic: str, read: Callable[[], bytes | None], *, is_shared: bool = False, is_sampled: bool = False
    ) -> Source:
        """Publish the result of `read`; None means no value. Call the source's `changed` after each change.

        is_shared: the value also reaches those who watch all nodes. is_sampled: while it is watched, `read` is called
        at the watchers' interval, so `changed` is not needed.
        """
        source = self._source(topic)
        source.open(read, is_shared=is_shared, is_sampled=is_sampled)
        return source

    def watch(
        self, topic: str, listener: Listener, *, node: str | None = None, interval_s: float = MIN_INTERVAL_S
    ) -> Callable[[], None]:
        """Watch one node's value, or else those of all nodes. Return a function that stops watching.

        interval_s: the least time between two updates. Watching again with the same listener changes it.
        """
        subscription = self._subscription(topic, node)
        subscription.add(listener, interval_s)
        return partial(subscription.remove, listener)

    def receive(self, peer: str, payload: bytes) -> None:
        """Handle a peer's message. One that is malformed, or of a kind from a later release, is ignored."""
        try:
            message = _decode(payload)
        except UNDECODABLE:
            return
        self._handle(peer, message)

    def set_hubs(self, node_ids: Sequence[str]) -> None:
        """Set the nodes that can be hubs, sorted by id. Without any, this node is its own hub."""
        self._hubs = node_ids
        for (node, topic), subscription in self._subscriptions.items():
            if node is None:
                subscription.move_to(self.hub_of(topic))
        for topic, hub in self._announced_to.items():
            if hub != self.hub_of(topic):
                self._sources[topic].reannounce()

    def hub_of(self, topic: str) -> str:
        """Return the first hub at or after the topic's hash (consistent hashing; node ids are hashes too)."""
        if not self._hubs:
            return self._node_id
        position = blake2b(topic.encode(), digest_size=16).hexdigest()
        return self._hubs[bisect_left(self._hubs, position) % len(self._hubs)]

    def forget(self, peer: str) -> None:
        """Drop the values and watches of a peer that has died or left."""
        for feed in (*self._sources.values(), *self._hub_feeds.values()):
            feed.watchers.pop(peer, None)
        for subscription in list(self._subscriptions.values()):
            subscription.withdraw(peer)

    def close(self) -> None:
        """Stop sending and receiving."""
        self._is_closed = True
        for feed in (*self._sources.values(), *self._hub_feeds.values()):
            feed.watchers.clear()
            feed.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def _handle(self, peer: str, message: Message) -> None:
        if self._is_closed:
            return
        topic = message.topic
        if isinstance(message, Value):
            subscription = self._subscriptions.get((None if message.via_hub else peer, topic))
            if subscription is not None and (message.via_hub or message.origin == peer):
                subscription.receive(message)
            return
        via_hub = isinstance(message, Announce) or message.via_hub
        feeds = self._hub_feeds if via_hub else self._sources
        if isinstance(message, Unwatch):
            if topic in feeds:
                feeds[topic].watchers.pop(peer, None)
        elif topic in feeds or len(feeds) < MAX_TOPICS:
            if isinstance(message, Watch):
                (self._hub_feed(topic) if via_hub else self._source(topic)).renew(peer, message.interval_s)
            else:
                self._hub_feed(topic).add_publisher(peer)
            self._start_sweeping()

    def _send(self, peer: str, message: Message) -> None:
        if self._is_closed:
            return
        if peer == self._node_id:
            self._clock.call_later(0.0, partial(self._handle, peer, message))
        else:
            self._transmit(peer, _key_of(message), _encode(message))

    def _announce(self, topic: str) -> None:
        hub = self._announced_to[topic] = self.hub_of(topic)
        self._send(hub, Announce(topic))
        self._start_sweeping()

    def _source(self, topic: str) -> Source:
        if topic not in self._sources:
            announce = partial(self._announce, topic)
            self._sources[topic] = Source(topic, self._clock, self._send, self._node_id, self._versions, announce)
        return self._sources[topic]

    def _hub_feed(self, topic: str) -> HubFeed:
        if topic not in self._hub_feeds:
            self._hub_feeds[topic] = HubFeed(topic, self._clock, self._send, partial(self._subscription, topic))
        return self._hub_feeds[topic]

    def _subscription(self, topic: str, node: str | None) -> Subscription:
        if (node, topic) not in self._subscriptions:
            peer = self.hub_of(topic) if node is None else node
            self._subscriptions[node, topic] = Subscription(topic, peer, self._clock, self._send, via_hub=node is None)
            self._start_sweeping()
        return self._subscriptions[node, topic]

    def _start_sweeping(self) -> None:
        if self._timer is None and not self._is_closed:
            self._timer = self._clock.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        now, is_active, self._timer = self._clock.time(), False, None
        for topic, source in list(self._sources.items()):
            if source.sweep(now):
                is_active = True
            elif not source.is_open:
                self._sources.pop(topic).cancel()
                self._announced_to.pop(topic, None)
        for topic, feed in list(self._hub_feeds.items()):
            if not feed.sweep(now):
                self._hub_feeds.pop(topic).cancel()
        for key, subscription in list(self._subscriptions.items()):
            if not subscription.sweep(now):
                del self._subscriptions[key]
        if is_active or self._hub_feeds or self._subscriptions:
            self._start_sweeping()


def _key_of(message: Message) -> str:
    """Return a key that a message shares with those that it supersedes."""
    if isinstance(message, Announce):
        return f"a{message.topic}"
    kind = f"v{message.origin}" if isinstance(message, Value) else "w"
    return f"{kind}{message.via_hub:d}{message.topic}"
