"""Counts the requests that wait for quota in the whole mesh. In a large mesh, only nodes that have some report."""

from __future__ import annotations

import asyncio
from collections import Counter

from meshnode.core.fan_out import alive_peers, is_large_mesh, request_all
from meshnode.core.live.service import LiveValues, Topic
from meshnode.mesh import Mesh
from meshnode.models.limits.service import GetQuotaWaiters, LimitService

WAITERS: Topic[dict[str, int]] = Topic("mesh.quota_waiters", dict[str, int], 0.25, is_shared=True, is_sampled=True)
COLLECT_S = 0.3


def publish_quota_waiters(live: LiveValues, limits: LimitService) -> None:
    """Publish this node's counts while it has waiting requests."""
    limits.on_wait = live.provide(WAITERS, lambda: limits.waiting() or None).changed


async def quota_waiters(mesh: Mesh, timeout_s: float) -> Counter[str]:
    """Return the number of waiting requests by reason."""
    by_node: dict[str, dict[str, int]] = {}
    if is_large_mesh(mesh):
        stop = mesh.live.watch(WAITERS, lambda node_id, counts: by_node.update({node_id: counts or {}}))
        try:
            await asyncio.sleep(COLLECT_S)
        finally:
            stop()
    else:
        by_node = (await request_all(mesh, alive_peers(mesh), GetQuotaWaiters(), timeout_s=timeout_s)).replies
    return sum(map(Counter, by_node.values()), Counter())
