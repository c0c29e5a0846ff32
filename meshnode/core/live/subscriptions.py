"""The receiving side of live values: orders them by version, expires them, and renews the watch."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeAlias

from meshnode.core.live.messages import EXPIRY_S, REFRESH_S, Clock, Send, Unwatch, Value, VersionedValue, Watch

#: Called with a node's id and its new value; None once the value is withdrawn or has expired.
Listener: TypeAlias = Callable[[str, bytes | None], None]


class Subscription:
    """This node's watch of one topic at `peer`, shared by all local listeners.

    values: by origin. A withdrawal stays until it expires, so that a late message cannot undo it.
    """

    def __init__(self, topic: str, peer: str, clock: Clock, send: Send, *, via_hub: bool) -> None:
        self.values: dict[str, VersionedValue] = {}
        self._topic = topic
        self._peer = peer
        self._via_hub = via_hub
        self._clock = clock
        self._send = send
        self._listeners: dict[Listener, float] = {}  # with the interval that each asks for
        self._interval_s = math.inf
        self._renew_at = -math.inf

    def add(self, listener: Listener, interval_s: float) -> None:
        """Add a listener or change its interval. A new one is called at once with the values that are known."""
        is_new = listener not in self._listeners
        self._listeners[listener] = interval_s
        if interval_s < self._interval_s:
            self._renew()
        if not is_new:
            return
        for origin, value in list(self.values.items()):
            if value.body is not None:
                listener(origin, value.body)

    def remove(self, listener: Listener) -> None:
        """Remove a listener. The watch lasts until its next renewal, in case another one follows."""
        self._listeners.pop(listener, None)

    def move_to(self, peer: str) -> None:
        """Continue the watch at another hub."""
        if peer != self._peer and self._listeners:
            self._peer = peer
            self._renew()
        elif peer != self._peer:
            self._peer, self._interval_s = peer, math.inf

    def receive(self, message: Value) -> None:
        """Accept a newer value, or extend the life of the current one."""
        if not message.ttl_s > 0:
            return
        expires_at = self._clock.time() + min(EXPIRY_S, message.ttl_s)
        known = self.values.get(message.origin)
        if known is None or message.version > known.version:
            self.values[message.origin] = VersionedValue(message.version, message.body, expires_at)
            if message.body != (None if known is None else known.body):
                self._notify(message.origin, message.body)
        elif (message.version, message.body) == (known.version, known.body):
            known.expires_at = max(known.expires_at, expires_at)

    def withdraw(self, origin: str) -> None:
        """Treat a node's value as withdrawn."""
        if (known := self.values.get(origin)) is not None and known.body is not None:
            known.body = None
            self._notify(origin, None)

    def sweep(self, now: float) -> bool:
        """Expire values and renew the watch. Return False once the subscription has ended."""
        for origin in [origin for origin, value in self.values.items() if value.expires_at <= now]:
            self.withdraw(origin)
            del self.values[origin]
        if now >= self._renew_at:
            if not self._listeners:
                self._send(self._peer, Unwatch(self._topic, self._via_hub))
                return False
            self._renew()
        return True

    def _renew(self) -> None:
        self._interval_s = min(self._listeners.values())
        self._renew_at = self._clock.time() + REFRESH_S
        self._send(self._peer, Watch(self._topic, self._via_hub, self._interval_s))

    def _notify(self, origin: str, body: bytes | None) -> None:
        for listener in list(self._listeners):
            listener(origin, body)
