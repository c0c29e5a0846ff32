"""Lossy publish and subscribe on the telemetry channel: `node.telemetry`, and its blocking form."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from channels.transport import Channel
from meshnode.core.logs import get_logger, is_new_warning
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.core.runtime.streams import BlockingStream, Stream
from meshnode.core.serialization import pack, unpack
from meshnode.core.time_slice import TimeSlice
from meshnode.errors import MeshError, TooLarge
from meshnode.node.core.live_topics import MAX_VALUE_BYTES, check_topic
from meshnode.node.core.member_directory import MemberDirectory

log = get_logger("meshnode.telemetry")

#: Topics that one node publishes in its lifetime, and that it subscribes to at a time. The channel allows 4,096.
MAX_TOPICS = 1024
MAX_UNREAD, MAX_UNREAD_BYTES = 10_000, 16 << 20  # per subscription
_SEQUENCE_BYTES = 8  # a body begins with its number within the publisher's topic


class TelemetryMessage(msgspec.Struct, frozen=True):
    """A published value, with the name and id of the member that published it."""

    topic: str
    node: str
    node_id: str
    value: Any


class Telemetry:
    """Subscribers get each member's messages in order. If they cannot keep up, the oldest are dropped."""

    def __init__(self, node_id: str, channel: Channel, directory: MemberDirectory, lifetime: Lifetime) -> None:
        self._node_id = node_id
        self._channel = channel
        self._directory = directory
        self._lifetime = lifetime
        self._time_slice = TimeSlice()
        self._published: dict[str, int] = {}
        self._subscriptions: dict[str, set[TelemetrySubscription]] = {}

    def publish(self, topic: str, value: Any) -> None:
        """Send a value to the topic's current subscribers, without waiting. Raises InvalidInput, TooLarge or Closed."""
        name = self._channel_topic(topic)
        if len(body := pack(value)) > MAX_VALUE_BYTES:
            raise TooLarge(f"a message has {len(body):,} bytes, over the limit of {MAX_VALUE_BYTES:,}; send less")
        if topic not in self._published and len(self._published) >= MAX_TOPICS:
            raise TooLarge(f"this member has published {MAX_TOPICS} topics; reuse one, and put ids into the value")
        sequence = self._published[topic] = self._published.get(topic, 0) + 1
        body = sequence.to_bytes(_SEQUENCE_BYTES) + body
        self._channel.publish(name, body, retain=False)
        for subscription in self._subscriptions.get(topic, ()):
            subscription._receive(self._node_id, name, body)

    def subscribe(self, topic: str) -> TelemetrySubscription:
        """Return a stream of the topic's future messages from all members. Raises InvalidInput, TooLarge or Closed."""
        name = self._channel_topic(topic)
        if topic not in self._subscriptions and len(self._subscriptions) >= MAX_TOPICS:
            raise TooLarge(f"this member already subscribes to {MAX_TOPICS} topics; close a subscription")

        def unsubscribe() -> None:
            stop()
            self._subscriptions[topic].remove(subscription)
            if not self._subscriptions[topic]:
                del self._subscriptions[topic]

        subscription = TelemetrySubscription(topic, self._directory, self._time_slice, unsubscribe)
        stop = self._channel.subscribe(name, subscription._receive)
        self._subscriptions.setdefault(topic, set()).add(subscription)
        return self._lifetime.attach(subscription)

    def _channel_topic(self, topic: str) -> str:
        self._lifetime.check()
        check_topic(topic)
        return f"app.{topic}\0"  # terminated, because the channel matches prefixes


class TelemetrySubscription(Stream[TelemetryMessage]):
    """The messages of one topic. `dropped` counts those that were missed between the ones that arrived."""

    def __init__(
        self, topic: str, directory: MemberDirectory, time_slice: TimeSlice, unsubscribe: Callable[[], None]
    ) -> None:
        self.dropped = 0
        self._topic = topic
        self._subject = f"the subscription to {topic!r}"
        self._directory = directory
        self._time_slice = time_slice
        self._unsubscribe: Callable[[], None] | None = unsubscribe
        self._unread: deque[tuple[str, bytes]] = deque()
        self._unread_bytes = 0
        self._sequences: dict[str, int] = {}  # by publisher
        self._wake = asyncio.Event()

    def close(self) -> None:
        """End the subscription and its iteration. Idempotent."""
        if self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None
        self._unread.clear()
        self._wake.set()

    async def __anext__(self) -> TelemetryMessage:
        while self._unsubscribe is not None:
            if not self._unread:
                self._wake.clear()
                await self._wake.wait()
            elif self._time_slice.is_spent():
                await asyncio.sleep(0)
            elif (message := self._decode(*self._pop())) is not None:
                return message
        raise StopAsyncIteration

    def _decode(self, node_id: str, body: bytes) -> TelemetryMessage | None:
        try:
            value = unpack(body[_SEQUENCE_BYTES:])
        except MeshError as error:
            self.dropped += 1
            if is_new_warning(f"telemetry {self._topic} {node_id}"):
                log.warning("cannot decode a telemetry message", topic=self._topic, peer=node_id, error=str(error))
            return None
        member = self._directory.get(node_id)
        return TelemetryMessage(self._topic, node_id[:8] if member is None else member.name, node_id, value)

    def _receive(self, node_id: str, _topic: str, body: bytes) -> None:
        sequence = int.from_bytes(body[:_SEQUENCE_BYTES])
        if (last := self._sequences.get(node_id)) is None:
            self._sequences = {one: seen for one, seen in self._sequences.items() if self._directory.has(one)}
        elif sequence > last:  # otherwise the publisher has restarted
            self.dropped += sequence - last - 1
        self._sequences[node_id] = sequence
        self._unread.append((node_id, body))
        self._unread_bytes += len(body)
        while len(self._unread) > MAX_UNREAD or self._unread_bytes > MAX_UNREAD_BYTES:
            self._pop()
            self.dropped += 1
        self._wake.set()

    def _pop(self) -> tuple[str, bytes]:
        oldest = self._unread.popleft()
        self._unread_bytes -= len(oldest[1])
        return oldest


class BlockingTelemetry:
    """A thread-safe blocking version of `Telemetry`."""

    def __init__(self, run: Runner, telemetry: Telemetry) -> None:
        self._run = run
        self._telemetry = telemetry

    def publish(self, topic: str, value: Any) -> None:
        """Send a value to the topic's current subscribers; see `Telemetry.publish`."""
        self._run(call_now(lambda: self._telemetry.publish(topic, value)))

    def subscribe(self, topic: str) -> BlockingTelemetrySubscription:
        """Return an iterator over a topic's future messages; see `Telemetry.subscribe`."""
        return BlockingTelemetrySubscription(self._run, self._run(call_now(lambda: self._telemetry.subscribe(topic))))


class BlockingTelemetrySubscription(BlockingStream[TelemetryMessage]):
    """A thread-safe blocking version of `TelemetrySubscription`."""

    _stream: TelemetrySubscription

    @property
    def dropped(self) -> int:
        """The number of messages that were missed between the ones that arrived."""
        return self._stream.dropped
