"""The HTTP server's capacity: connections, requests in flight, and the bytes of their bodies.

The request limits add up to less than the connection limit. A full server therefore always has an idle connection to
drop for a new one, which can then get a 429 or a probe's response.
"""

from __future__ import annotations

import resource
from collections import Counter
from typing import NamedTuple

from meshnode.core.text.counts import counted
from meshnode.errors import Overloaded

MAX_CONNECTIONS = 12_288
MAX_BUFFERED_BYTES = 256 * 2**20
LARGE_BODY_BYTES = 2**20  # larger bodies may only fill half of the buffer, so that they cannot starve small ones


class Capacity(NamedTuple):
    """The maximum numbers of connections, of requests to the gateway, and of other requests except probes."""

    connections: int
    model_requests: int
    api_requests: int


def capacity() -> Capacity:
    """Return the capacity that leaves a quarter of this process's file descriptors for model servers and peers."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    is_unlimited = descriptors == resource.RLIM_INFINITY
    connections = MAX_CONNECTIONS if is_unlimited else min(MAX_CONNECTIONS, descriptors * 3 // 4)
    return Capacity(connections, connections * 5 // 6, connections // 8)


class RequestLimiter:
    """Bounds the requests in flight and their buffered bodies."""

    def __init__(self, max_requests: int) -> None:
        self._max_requests = max_requests
        self.requests = 0
        self.buffered_bytes = 0
        self.by_client: Counter[str] = Counter()

    def admit(self, client: str = "") -> Admission:
        """Count a request until it is released. Raises Overloaded.

        client: the holder of an API key. One such client may fill half of the capacity, and all of them three quarters,
        which leaves room for other clients and for the administrator.
        """
        if client and (
            self.by_client[client] >= max(1, self._max_requests // 2)
            or self.by_client.total() >= max(1, self._max_requests * 3 // 4)
        ):
            raise Overloaded("API keys have too many requests in flight on this node; retry shortly", retry_after_s=1.0)
        if self.requests >= self._max_requests:
            raise Overloaded(
                f"this node has {counted(self.requests, 'request')} in flight; retry shortly", retry_after_s=1.0
            )
        self.requests += 1
        if client:
            self.by_client[client] += 1
        return Admission(self, client)


class Admission:
    """One request's share of a `RequestLimiter`."""

    __slots__ = ("_client", "_limiter", "_reserved")

    def __init__(self, limiter: RequestLimiter, client: str = "") -> None:
        self._client = client
        self._limiter = limiter
        self._reserved = 0

    def reserve(self, size: int) -> None:
        """Grow the reservation to hold a body of `size` bytes. Raises Overloaded."""
        if size <= self._reserved:
            return
        others = self._limiter.buffered_bytes - self._reserved
        most = MAX_BUFFERED_BYTES * 3 // 4 if self._client else MAX_BUFFERED_BYTES
        if others + size > (MAX_BUFFERED_BYTES // 2 if size > LARGE_BODY_BYTES else most):
            raise Overloaded(f"this node holds {others >> 20} MiB of request bodies; retry shortly", retry_after_s=2.0)
        self._limiter.buffered_bytes, self._reserved = others + size, size

    def release(self) -> None:
        """End the request."""
        self._limiter.requests -= 1
        if self._client:
            self._limiter.by_client -= Counter([self._client])
        self._limiter.buffered_bytes -= self._reserved
