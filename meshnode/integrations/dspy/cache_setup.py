"""Enables the shared cache: by `mesh.share_cache()` in a client, or automatically in a caching node's workers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

import dspy

from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.integrations.dspy.cache import MeshCache, share, unshare
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.mesh import Mesh
from meshnode.models.cache.service import LmCache
from meshnode.models.cache.worker_client import from_environment

log = get_logger("meshnode.dspy")

SLACK_S = 0.5  # for the round trip to the node's loop
_lock = threading.Lock()


class SharedCache:
    """Connects this process's DSPy cache to the mesh until it is closed. A context manager."""

    def __init__(
        self,
        mesh: Mesh,
        submit: Callable[[Coroutine[Any, Any, Any]], Future[Any]],
        *,
        loop_thread: threading.Thread,
        timeout_s: float,
    ) -> None:
        self._submit = submit
        self._loop_thread = loop_thread
        self._timeout_s = timeout_s
        self._service = LmCache(mesh, None, timeout_s=timeout_s)
        if not self._service.holders():
            log.warning(f"no node of this mesh shares a cache; {start_with('--lm-cache 64MiB', 'them')}")
        with _lock:
            self._cache: MeshCache = share(self)

    def get(self, key: bytes) -> bytes | None:
        """Return the mesh's value for a key, or None on a miss or failure."""
        if threading.current_thread() is self._loop_thread:
            return None  # blocking here would deadlock
        try:
            future: Future[bytes | None] = self._submit(self._service.get(key))
        except MeshError:
            return None
        try:
            return future.result(self._timeout_s + SLACK_S)
        except TimeoutError, asyncio.CancelledError, MeshError:
            future.cancel()
            return None

    def put(self, key: bytes, value: bytes) -> None:
        """Share a value in the background."""
        work = self._put(key, value)
        try:
            self._submit(work)
        except MeshError:
            work.close()

    def hit(self) -> None:
        """Do nothing: `MeshCache` counts local hits."""

    def statistics(self) -> dict[str, int]:
        """Return the counters `hits_local` (this process's cache), `hits_mesh`, `misses` and `puts`.

        `unshared` and `refused` count the values that could not be sent or accepted.
        """
        names = ["hits_local", "hits_mesh", "misses", "puts", "unshared", "refused"]
        return {name: self._cache.counts[name] for name in names}

    def close(self) -> None:
        """Restore the local cache, keeping the entries fetched so far."""
        with _lock:
            unshare(self._cache)

    def __enter__(self) -> SharedCache:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _put(self, key: bytes, value: bytes) -> None:
        self._service.put(key, value)


def share_in_worker() -> None:
    """Connect a worker's DSPy cache to its node's shared cache, if any. Idempotent."""
    with _lock:
        client = from_environment()
        if client is not None and hooks.works(table.SHARED_CACHE) and not isinstance(dspy.cache, MeshCache):
            share(client)
