"""Tells whether a mesh model has been pointed at another one since a run stored a result that may depend on it."""

from __future__ import annotations

import msgspec

from consensus.machines.runs import RunRecord
from meshnode.detached.messages import ExchangeDecision
from meshnode.mesh import Mesh
from meshnode.models.routing.advertisements import GetOffers
from meshnode.models.routing.upstream_identity import servers_behind

#: By model, those of its endpoints, which are the ones in cache keys.
Fingerprints = dict[str, list[str]]


async def fingerprints_at(mesh: Mesh, node: str, *, with_pools: bool = True) -> Fingerprints:
    """Return the fingerprints of the models that a member knows. with_pools: also of each server in a pool."""
    found: dict[str, set[str]] = {}
    for one in await mesh.request(node, GetOffers(is_current=True)):
        for offer in one.offers:
            if offer.upstream and offer.state != "gone":
                own = await servers_behind(mesh, one.node_id, offer) if with_pools else {offer.upstream.hex()}
                found.setdefault(offer.model, set()).update(own)
    return {model: sorted(each) for model, each in found.items()}


def repointed(then: Fingerprints, now: Fingerprints) -> list[str]:
    """Return the models that have only other endpoints now. One that is down or has only lost a host is the same."""
    return sorted(model for model in then.keys() & now.keys() if set(then[model]).isdisjoint(now[model]))


async def has_repointed_model(mesh: Mesh, job: RunRecord, key: bytes) -> bool:
    """Compare the models with those at the first call with this key, in this job or one that it reuses."""
    now = await fingerprints_at(mesh, job.owner)
    stored = await mesh.request(job.owner, ExchangeDecision(job.run_id, b"models " + key, msgspec.msgpack.encode(now)))
    return bool(stored and repointed(msgspec.msgpack.decode(stored, type=Fingerprints), now))
