"""Key placement and lookups for the distributed LM cache.

Rendezvous hashing (Thaler and Ravishankar, 1998) assigns each key an owner and a replica, so a node that joins or
leaves only moves its own keys. A new value is stored locally and on both. A lookup takes the first hit:

    local shard -> owner and replica concurrently, for at most `timeout_s` -> miss

A slow or unreachable peer is skipped for `PAUSE_S`, so a dead node delays few lookups before gossip removes it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from hashlib import blake2b
from typing import Any, ClassVar

import msgspec

from meshnode.errors import MeshError
from meshnode.mesh import Caller, Member, Mesh, Request
from meshnode.models.cache import ENTRY_BYTES, KEY_BYTES, TAG
from meshnode.models.cache.store import DEFAULT_COST_S, Store

COPIES = 2
PAUSE_S = 5.0
PUT_TIMEOUT_S = 10.0
MAX_MISSED = 10_000
MAX_PUTS = 128  # concurrent replication requests; further ones are dropped


class CacheLookupResult(msgspec.Struct, array_like=True, frozen=True):
    """Lookup result. An empty value is a miss. took_s: the time it took to generate the value."""

    value: bytes = b""
    took_s: float = DEFAULT_COST_S


class CachePutResult(msgspec.Struct, array_like=True, frozen=True):
    """Reply that says whether a value was stored."""

    kept: bool


class CacheGet(Request[CacheLookupResult], array_like=True, frozen=True):
    """Request to look up a key in a peer's shard."""

    command: ClassVar[str] = "mesh.lm_cache.get"
    reply: ClassVar[type[CacheLookupResult]] = CacheLookupResult

    key: bytes


class CachePut(Request[CachePutResult], array_like=True, frozen=True):
    """Request to store a value in a peer's shard."""

    command: ClassVar[str] = "mesh.lm_cache.put"
    reply: ClassVar[type[CachePutResult]] = CachePutResult

    key: bytes
    value: bytes
    took_s: float = DEFAULT_COST_S


def _is_holder(member: Member) -> bool:
    return member.state == "alive" and (member.default_cache or TAG in member.tags)


class LmCache:
    """A node's interface to the distributed cache. Runs on the node's event loop.

    store: the local shard, or None for a client.
    """

    def __init__(self, mesh: Mesh, store: Store | None, *, timeout_s: float) -> None:
        self._mesh = mesh
        self.store = store
        self._timeout_s = timeout_s
        self._paused: dict[str, float] = {}  # node id -> end of its cooldown, in loop time
        self._puts: set[asyncio.Task[None]] = set()
        self._counts: Counter[str] = Counter()
        self._missed_at: dict[bytes, float] = {}  # recent misses, whose values may be being generated
        if store is not None:
            mesh.serve(CacheGet, self._handle_get)
            mesh.serve(CachePut, self._handle_put)

    async def get(self, key: bytes) -> bytes | None:
        """Return the cached value, or None on a miss, timeout or failure. Never raises."""
        found = self.store.get(key) if self.store is not None else None
        if found is not None:
            self._counts["hits_node"] += 1
            return found
        answer = await self._query_owners(key)
        self._counts["misses" if answer is None else "hits_mesh"] += 1
        if answer is None:
            if self.store is not None:
                self.store.missed(key)
            self._missed_at[key] = asyncio.get_running_loop().time()
            if len(self._missed_at) > MAX_MISSED:
                del self._missed_at[next(iter(self._missed_at))]
            return None
        if self.store is not None:
            self.store.put(key, answer.value, answer.took_s)  # make the next local lookup a hit
        return answer.value

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value locally and replicate it to its owners in the background.

        Its generation cost is estimated as the time since the local miss on this key.
        """
        if len(key) != KEY_BYTES or not 0 < len(value) <= ENTRY_BYTES:
            self._counts["refused"] += 1
            return
        self._counts["puts"] += 1
        missed_at = self._missed_at.pop(key, None)
        took_s = DEFAULT_COST_S if missed_at is None else asyncio.get_running_loop().time() - missed_at
        if self.store is not None:
            self.store.put(key, value, took_s)
        for peer in self._owners(key):
            if len(self._puts) >= MAX_PUTS:
                self._counts["lost"] += 1
                continue
            task = asyncio.get_running_loop().create_task(self._put_at(peer, key, value, took_s))
            self._puts.add(task)
            task.add_done_callback(self._puts.discard)

    def count(self, what: str, number: int) -> None:
        """Add a count reported by a worker."""
        self._counts[what] += number

    def holders(self) -> int:
        """Return the number of live nodes that hold a shard."""
        return sum(map(_is_holder, self._mesh.members()))

    def statistics(self) -> dict[str, int]:
        """Return hits per tier (worker, node, mesh), misses and the size of the local shard.

        late: timed-out lookups. lost: failed replications. refused: oversized or malformed values. asked: lookups by
        peers.
        """
        names = ["hits_worker", "hits_node", "hits_mesh", "misses", "puts", "late", "lost", "refused", "asked"]
        held = {"entries": 0, "bytes": 0, "evicted": 0}
        if self.store is not None:
            held = {"entries": len(self.store), "bytes": self.store.bytes, "evicted": self.store.evicted}
        return {**{name: self._counts[name] for name in names}, **held}

    async def close(self) -> None:
        """Cancel in-flight replication."""
        puts = list(self._puts)
        for task in puts:
            task.cancel()
        await asyncio.gather(*puts, return_exceptions=True)

    # Owners.

    def _owners(self, key: bytes) -> list[str]:
        """Return the node ids of the key's owner and replica, excluding this node."""
        holders = [m.node_id for m in self._mesh.members() if _is_holder(m)]
        first = sorted(holders, key=lambda node_id: blake2b(node_id.encode(), key=key, digest_size=8).digest())[:COPIES]
        me = self._mesh.me.node_id
        return [node_id for node_id in first if node_id != me]

    async def _query_owners(self, key: bytes) -> CacheLookupResult | None:
        now = asyncio.get_running_loop().time()
        pending = {
            asyncio.ensure_future(self._query_peer(peer, key))
            for peer in self._owners(key)
            if self._paused.get(peer, now) <= now
        }
        try:
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for answer in done:
                    if answer.result() is not None:
                        return answer.result()
            return None
        finally:
            for lookup in pending:
                lookup.cancel()

    async def _query_peer(self, peer: str, key: bytes) -> CacheLookupResult | None:
        try:
            found = await self._mesh.request(peer, CacheGet(key), timeout_s=self._timeout_s)
        except (MeshError, TimeoutError) as error:
            if isinstance(error, TimeoutError):
                self._counts["late"] += 1
            self._pause(peer)
            return None
        if len(found.value) > ENTRY_BYTES:
            self._counts["refused"] += 1
            return None
        return found if found.value else None

    async def _put_at(self, peer: str, key: bytes, value: bytes, took_s: float) -> None:
        try:
            await self._mesh.request(peer, CachePut(key, value, took_s), timeout_s=PUT_TIMEOUT_S)
        except MeshError, TimeoutError:
            self._counts["lost"] += 1
            self._pause(peer)

    def _pause(self, peer: str) -> None:
        now = asyncio.get_running_loop().time()
        self._paused = {node_id: until for node_id, until in self._paused.items() if until > now}
        self._paused[peer] = now + PAUSE_S

    # Request handlers.

    def _handle_get(self, message: CacheGet, _caller: Caller) -> CacheLookupResult:
        assert self.store is not None
        self._counts["asked"] += 1
        if (found := self.store.get(message.key)) is None:
            self.store.missed(message.key)
            return CacheLookupResult()
        return CacheLookupResult(found, self.store.worth_s(message.key))

    def _handle_put(self, message: CachePut, _caller: Caller) -> Any:
        assert self.store is not None
        stored = self.store.put(message.key, message.value, message.took_s)
        if not stored:
            self._counts["refused"] += 1
        return CachePutResult(stored)
