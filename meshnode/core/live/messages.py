"""The messages and timing of live values. Later releases may append fields."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeAlias

import msgspec

REFRESH_S = 2.0  # between renewals of a watch or an announcement
EXPIRY_S = 7.0  # of a watch, an announcement or a value; it outlasts two lost renewals
MIN_INTERVAL_S, MAX_INTERVAL_S = 0.01, 1.0  # between two updates to one watcher


class Watch(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Starts or renews a watch of the receiver's own value or, with `via_hub`, of all publishers' values."""

    topic: str
    via_hub: bool
    interval_s: float


class Unwatch(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Ends a watch before it expires."""

    topic: str
    via_hub: bool


class Announce(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Tells a topic's hub that the sender has a value."""

    topic: str


class Value(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """The value of `origin`, valid for `ttl_s` from its arrival. A body of None means that it has none."""

    topic: str
    via_hub: bool
    origin: str
    version: int
    ttl_s: float
    body: bytes | None


Message: TypeAlias = Watch | Unwatch | Announce | Value
Send: TypeAlias = Callable[[str, Message], None]


@dataclass(slots=True)
class VersionedValue:
    """One node's value. `expires_at` is on the local clock."""

    version: int
    body: bytes | None
    expires_at: float


class Timer(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the call."""
        ...


class Clock(Protocol):
    """An asyncio event loop, or a simulator's virtual clock."""

    def time(self) -> float:
        """Return the monotonic time in seconds."""
        ...

    def call_later(self, delay: float, callback: Callable[[], object], /) -> Timer:
        """Schedule a call."""
        ...
