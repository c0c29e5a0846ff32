"""The sending side of live values: the watchers of one topic, and the rate at which they get its changes."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import ClassVar

from meshnode.core.live.messages import (
    EXPIRY_S,
    MAX_INTERVAL_S,
    MIN_INTERVAL_S,
    REFRESH_S,
    Clock,
    Send,
    Timer,
    Value,
    VersionedValue,
)
from meshnode.core.live.subscriptions import Subscription

MAX_MESSAGES_PER_S = 2000  # per topic; more watchers get fewer updates each


@dataclass(slots=True)
class _Watcher:
    interval_s: float = MIN_INTERVAL_S
    expires_at: float = 0.0
    due_at: float = -math.inf
    unsent: dict[str, None] = field(default_factory=dict)  # origins, as an ordered set


class Feed(ABC):
    """Sends a topic's values to its watchers. A change goes out at once, unless the previous one was too recent."""

    via_hub: ClassVar[bool]

    def __init__(self, topic: str, clock: Clock, send: Send) -> None:
        self.topic = topic
        self.watchers: dict[str, _Watcher] = {}
        self._clock = clock
        self._send = send
        self._timer: Timer | None = None
        self._due_at = -math.inf

    def renew(self, peer: str, interval_s: float) -> None:
        """Start or extend a peer's watch, and send it all current values."""
        watcher = self.watchers.setdefault(peer, _Watcher())
        watcher.interval_s = min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, interval_s))
        watcher.expires_at = self._clock.time() + EXPIRY_S
        watcher.unsent.update(dict.fromkeys(self._origins()))
        self._schedule()

    def sweep(self, now: float) -> bool:
        """Drop what has expired. Return whether the feed needs further sweeps."""
        self.watchers = {peer: watcher for peer, watcher in self.watchers.items() if watcher.expires_at > now}
        return bool(self.watchers)

    def cancel(self) -> None:
        """Cancel the pending update."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @abstractmethod
    def _origins(self) -> Iterable[str]:
        """Return the nodes whose values the feed carries."""

    @abstractmethod
    def _value_of(self, origin: str) -> VersionedValue | None:
        """Return a node's value, or None if it is unknown."""

    def _mark_unsent(self, origin: str) -> None:
        for watcher in self.watchers.values():
            watcher.unsent[origin] = None

    def _schedule(self) -> None:
        if self._timer is None:
            self._timer = self._clock.call_later(max(0.0, self._due_at - self._clock.time()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._flush()

    def _flush(self) -> None:
        now, sent = self._clock.time(), 0
        interval_s = min((watcher.interval_s for watcher in self.watchers.values()), default=MIN_INTERVAL_S)
        for peer, watcher in self.watchers.items():
            if not watcher.unsent or (watcher.interval_s > interval_s and now < watcher.due_at):
                continue
            for origin in watcher.unsent:
                if (value := self._value_of(origin)) is not None and (ttl_s := value.expires_at - now) > 0:
                    self._send(peer, Value(self.topic, self.via_hub, origin, value.version, ttl_s, value.body))
                    sent += 1
            watcher.unsent.clear()
            watcher.due_at = now + watcher.interval_s
        self._due_at = now + max(interval_s, sent / MAX_MESSAGES_PER_S)
        if any(watcher.unsent for watcher in self.watchers.values()):
            self._schedule()


class Source(Feed):
    """This node's value of one topic. The value is read only when it is needed.

    announce: sends an announcement to the topic's hub.
    """

    via_hub = False

    def __init__(
        self, topic: str, clock: Clock, send: Send, node_id: str, versions: Iterator[int], announce: Callable[[], None]
    ) -> None:
        super().__init__(topic, clock, send)
        self._node_id = node_id
        self._versions = versions
        self._announce = announce
        self._read: Callable[[], bytes | None] | None = None
        self._is_shared = self._is_sampled = False
        self._value = VersionedValue(next(versions), None, 0.0)
        self._announce_at: float | None = None  # None: the hub has not been told of a value
        self._awaits_change = False

    @property
    def is_open(self) -> bool:
        """Whether a function provides the value."""
        return self._read is not None

    def open(self, read: Callable[[], bytes | None], *, is_shared: bool, is_sampled: bool) -> None:
        """Take the value from `read`."""
        assert self._read is None, f"{self.topic!r} must have one source"
        self._read, self._is_shared, self._is_sampled = read, is_shared, is_sampled
        self._schedule()

    def changed(self) -> None:
        """Note that the value may have changed. This is cheap enough for a hot path."""
        if self._awaits_change:
            self._awaits_change = False
            self._schedule()

    def close(self) -> None:
        """Withdraw the value."""
        self._read = None
        self._schedule()

    def reannounce(self) -> None:
        """Announce the value now, if there is one."""
        if self._announce_at is not None:
            self._announce_at = -math.inf
            self._schedule()

    def sweep(self, now: float) -> bool:
        """Drop expired watchers and renew the announcement. Return whether the source needs further sweeps."""
        if self._announce_at is not None and now >= self._announce_at:
            self._schedule()
        is_watched = super().sweep(now)
        if not is_watched and self._announce_at is not None:
            self._awaits_change = False
        return is_watched or self._announce_at is not None

    def _origins(self) -> Iterable[str]:
        return (self._node_id,)

    def _value_of(self, origin: str) -> VersionedValue | None:
        return self._value if origin == self._node_id else None

    def _flush(self) -> None:
        if not self.watchers and not self._is_shared:
            return
        now, value = self._clock.time(), self._value
        body = None if self._read is None else self._read()
        value.expires_at = now + EXPIRY_S
        if body != value.body:
            value.version, value.body = next(self._versions), body
            self._mark_unsent(self._node_id)
        if body is None or not self._is_shared:
            self._announce_at = None
        elif self._announce_at is None or now >= self._announce_at:
            self._announce_at = now + REFRESH_S
            self._announce()
        self._awaits_change = bool(self.watchers) or self._announce_at is None
        super()._flush()
        if self._is_sampled and self._read is not None and self.watchers:
            self._schedule()


class HubFeed(Feed):
    """Forwards the values of a shared topic. It watches the publishers only while it has watchers itself.

    subscription_to: returns this node's subscription to the topic at a publisher.
    """

    via_hub = True

    def __init__(self, topic: str, clock: Clock, send: Send, subscription_to: Callable[[str], Subscription]) -> None:
        super().__init__(topic, clock, send)
        self._subscription_to = subscription_to
        self._announced_until: dict[str, float] = {}
        self._upstream: dict[str, Subscription] = {}

    def add_publisher(self, peer: str) -> None:
        """Record an announcement."""
        self._announced_until[peer] = self._clock.time() + EXPIRY_S
        if self.watchers:
            self._follow(peer)

    def renew(self, peer: str, interval_s: float) -> None:
        """Start or extend a peer's watch, and send it all current values."""
        is_first = not self.watchers
        super().renew(peer, interval_s)
        if is_first:
            for publisher in self._announced_until:
                self._follow(publisher)

    def sweep(self, now: float) -> bool:
        """Drop expired watchers and publishers. Return whether any remain."""
        is_watched = super().sweep(now)
        self._announced_until = {peer: until for peer, until in self._announced_until.items() if until > now}
        for peer in [peer for peer in self._upstream if not is_watched or peer not in self._announced_until]:
            self._upstream.pop(peer).remove(self._on_change)
        return is_watched or bool(self._announced_until)

    def _follow(self, publisher: str) -> None:
        if publisher not in self._upstream:
            subscription = self._upstream[publisher] = self._subscription_to(publisher)
            subscription.add(self._on_change, min(watcher.interval_s for watcher in self.watchers.values()))

    def _on_change(self, origin: str, _body: bytes | None) -> None:
        self._mark_unsent(origin)
        self._schedule()

    def _origins(self) -> Iterable[str]:
        return self._upstream

    def _value_of(self, origin: str) -> VersionedValue | None:
        subscription = self._upstream.get(origin)
        return None if subscription is None else subscription.values.get(origin)
