"""Blocking, thread-safe access to the node's cache from a worker process. Any failure counts as a miss."""

from __future__ import annotations

import math
import os
import threading
import time

from meshnode.errors import Unreachable
from meshnode.models.cache import ENTRY_BYTES, WAIT_VARIABLE
from meshnode.models.worker_client import client_for
from meshnode.models.worker_socket import SOCKET_VARIABLE, CacheRequest

COOLDOWN_S = 1.0  # after a failure, so that a hung node delays only a few requests
HIT_REPORT_INTERVAL_S = 1.0


class WorkerCache:
    """The cache of the node whose worker socket is at `path`. Each request returns within `timeout_s`."""

    def __init__(self, path: str, timeout_s: float) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._hits = 0
        self._reported_at = -math.inf
        self._cooldown_until = -math.inf

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a 32-byte key, or None for a miss."""
        return self._request(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Share a value with the mesh, unless it is too large."""
        if len(value) <= ENTRY_BYTES:  # an oversized frame would close the connection that model calls also use
            self._request(key, value)

    def hit(self) -> None:
        """Count a hit in this process's own cache. Hits are reported to the node in batches."""
        with self._lock:
            self._hits += 1
            due = time.monotonic() - self._reported_at >= HIT_REPORT_INTERVAL_S
        if due:
            self._request()

    def _request(self, key: bytes = b"", value: bytes = b"") -> bytes | None:
        if time.monotonic() < self._cooldown_until:
            return None
        with self._lock:
            hits, self._hits = self._hits, 0
            self._reported_at = time.monotonic()
        try:
            return client_for(self._path).cache_request(CacheRequest(key, value, hits), self._timeout_s)
        except OSError, Unreachable:
            self._cooldown_until = time.monotonic() + COOLDOWN_S
            return None


def from_environment() -> WorkerCache | None:
    """Return the cache of this worker's node, or None if the node shares no cache."""
    path, timeout_s = os.environ.get(SOCKET_VARIABLE), os.environ.get(WAIT_VARIABLE)
    return WorkerCache(path, float(timeout_s)) if path and timeout_s else None
