"""The public publish and subscribe API on the real-time channel: `node.live`, and its blocking form."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from meshnode.core.live.feeds import Source
from meshnode.core.live.service import LiveValues, Topic
from meshnode.core.logs import get_logger
from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.core.runtime.streams import BlockingStream, Stream
from meshnode.core.serialization import pack, unpack
from meshnode.errors import Closed, InvalidInput, MeshError, TooLarge
from meshnode.node.core.member_directory import MemberDirectory

log = get_logger("meshnode.live")

DEFAULT_TTL_S = 60.0
MAX_TOPIC_LENGTH = 128
MAX_TOPICS = 256  # with a value, on one node
MAX_VALUE_BYTES = 60_000


def check_topic(topic: object) -> None:
    """Raise InvalidInput unless this is a valid name for a user's topic."""
    if not (isinstance(topic, str) and 0 < len(topic) <= MAX_TOPIC_LENGTH and topic.isprintable()):
        raise InvalidInput(f"topic: must be a string of 1 to {MAX_TOPIC_LENGTH} printable characters")


class LiveUpdate(msgspec.Struct, frozen=True):
    """A member's newest value of a topic. `value` is None once it is withdrawn, has expired or its member is gone."""

    topic: str
    node: str
    node_id: str
    value: Any


@dataclass
class _Publication:
    body: bytes
    source: Source
    expiry: asyncio.TimerHandle | None = None


class LiveTopics:
    """Each member has at most one value per topic. Subscribers get the newest, and may skip those in between."""

    def __init__(self, live: LiveValues, directory: MemberDirectory) -> None:
        self._live = live
        self._directory = directory
        self._published: dict[str, _Publication] = {}
        self._subscriptions: set[LiveSubscription] = set()
        self._is_closed = False

    def publish(self, topic: str, value: Any, *, ttl_s: float | None = DEFAULT_TTL_S) -> None:
        """Replace this member's value of a topic, without waiting. A value of None withdraws it.

        Raises InvalidInput, TooLarge or Closed.

        Args:
            ttl_s: the value is withdrawn after this long; None leaves it until this member stops.
        """
        declared = self._declare(topic)
        if ttl_s is not None and not (isinstance(ttl_s, int | float) and 0 < ttl_s < math.inf):
            raise InvalidInput(f"ttl_s: must be a number above 0, or None; got {ttl_s!r}")
        if value is None:
            self._withdraw(topic)
            return
        if len(body := pack(value)) > MAX_VALUE_BYTES:
            raise TooLarge(f"a live value has {len(body):,} bytes, over the limit of {MAX_VALUE_BYTES:,}; send less")
        if (publication := self._published.get(topic)) is None:
            if len(self._published) >= MAX_TOPICS:
                raise TooLarge(f"this member already publishes {MAX_TOPICS} topics; reuse one, or publish None to one")
            source = self._live.provide(declared, lambda: self._published[topic].body)
            publication = self._published[topic] = _Publication(body, source)
        if publication.expiry is not None:
            publication.expiry.cancel()
        publication.body = body
        publication.expiry = (
            None if ttl_s is None else asyncio.get_running_loop().call_later(ttl_s, self._withdraw, topic)
        )
        publication.source.changed()

    def subscribe(self, topic: str, *, node: str | None = None) -> LiveSubscription:
        """Return an asynchronous iterator over a topic's current values and their changes, including this member's.

        Raises InvalidInput, Unreachable or Closed.

        Args:
            node: a name or id, to receive only that member's value, directly. A name is followed to the member that has
                it now, as in a call.
        """
        declared, subscription = self._declare(topic), LiveSubscription(topic, self._directory)
        if node is None:
            stops = [self._live.watch(declared, subscription._receive)]
        else:
            watch = self._live.watch_nodes(declared, subscription._receive)
            stops = [watch.close, self._directory.follow(node, lambda found: watch.set_nodes([found] if found else []))]
        self._subscriptions.add(subscription)
        subscription._on_close = [*stops, lambda: self._subscriptions.discard(subscription)]
        return subscription

    def close(self) -> None:
        """Withdraw all values and end all subscriptions."""
        self._is_closed = True
        for topic in list(self._published):
            self._withdraw(topic)
        for subscription in list(self._subscriptions):
            subscription.close()

    def _declare(self, topic: str) -> Topic[bytes]:
        if self._is_closed:
            raise Closed("this node has stopped; start another one")
        check_topic(topic)
        return Topic(f"app.{topic}", bytes, interval_s=0.01, is_shared=True)

    def _withdraw(self, topic: str) -> None:
        if (publication := self._published.pop(topic, None)) is not None:
            publication.source.close()
            if publication.expiry is not None:
                publication.expiry.cancel()


class LiveSubscription(Stream[LiveUpdate]):
    """The updates of one topic. It buffers one per member. Close it, or use it in a `with` block."""

    def __init__(self, topic: str, directory: MemberDirectory) -> None:
        self._topic = topic
        self._subject = f"the subscription to {topic!r}"
        self._directory = directory
        self._latest: dict[str, LiveUpdate] = {}
        self._unread: dict[str, LiveUpdate] = {}
        self._wake = asyncio.Event()
        self._on_close: list[Callable[[], None]] = []

    def latest(self) -> list[LiveUpdate]:
        """Return the current value of each member that has one, whether or not it has been read."""
        return list(self._latest.values())

    def close(self) -> None:
        """End the subscription and its iteration. Idempotent."""
        while self._on_close:
            self._on_close.pop()()
        self._latest.clear()
        self._wake.set()

    async def __anext__(self) -> LiveUpdate:
        while self._on_close and not self._unread:
            self._wake.clear()
            await self._wake.wait()
        if not self._on_close:
            raise StopAsyncIteration
        return self._unread.pop(next(iter(self._unread)))

    def _receive(self, node_id: str, body: bytes | None) -> None:
        try:
            value = None if body is None else unpack(body)
        except MeshError as error:
            log.warning("cannot decode a live value", topic=self._topic, peer=node_id, error=str(error))
            value = None
        member = self._directory.get(node_id)
        update = LiveUpdate(self._topic, node_id[:8] if member is None else member.name, node_id, value)
        if value is not None:
            self._latest[node_id] = update
        elif self._latest.pop(node_id, None) is None:
            return
        if value is not None and node_id in self._unread and self._unread[node_id].value is None:
            del self._unread[node_id]  # a name that moves back must end with its value, not with the other's None
        self._unread[node_id] = update
        self._wake.set()


class BlockingLiveTopics:
    """A thread-safe blocking version of `LiveTopics`."""

    def __init__(self, run: Runner, topics: LiveTopics) -> None:
        self._run = run
        self._topics = topics

    def publish(self, topic: str, value: Any, *, ttl_s: float | None = DEFAULT_TTL_S) -> None:
        """Replace this member's value of a topic; see `LiveTopics.publish`."""
        self._run(call_now(lambda: self._topics.publish(topic, value, ttl_s=ttl_s)))

    def subscribe(self, topic: str, *, node: str | None = None) -> BlockingLiveSubscription:
        """Return an iterator over a topic's updates; see `LiveTopics.subscribe`."""
        return BlockingLiveSubscription(
            self._run, self._run(call_now(lambda: self._topics.subscribe(topic, node=node)))
        )


class BlockingLiveSubscription(BlockingStream[LiveUpdate]):
    """A thread-safe blocking version of `LiveSubscription`."""

    def __init__(self, run: Runner, subscription: LiveSubscription) -> None:
        super().__init__(run, subscription)
        self._subscription = subscription

    def latest(self) -> list[LiveUpdate]:
        """Return the current value of each member that has one."""
        return self._run(call_now(self._subscription.latest))
