"""Tells whether a mesh model has been pointed at another one since a job stored a result that may depend on it."""

from __future__ import annotations

import msgspec

from consensus.machines.runs import RunRecord
from meshnode.detached.messages import ExchangeDecision
from meshnode.mesh import Mesh
from meshnode.models.routing.advertisements import GetOffers

Fingerprints = dict[str, set[bytes]]


async def has_repointed_model(mesh: Mesh, job: RunRecord, key: bytes) -> bool:
    """Compare the models with those at the first call with this key, in this job or one that it reuses.

    They are compared by the fingerprints that cache keys have. A model has changed if it has none of its endpoints any
    more, but others. So one that is unavailable or has only lost a host is the same.
    """
    now: Fingerprints = {}
    for node in await mesh.request(job.owner, GetOffers()):
        for offer in node.offers:
            if offer.upstream and offer.state != "gone":
                now.setdefault(offer.model, set()).add(offer.upstream)
    stored = await mesh.request(job.owner, ExchangeDecision(job.run_id, b"models " + key, msgspec.msgpack.encode(now)))
    then = msgspec.msgpack.decode(stored, type=Fingerprints) if stored else {}
    return any(then[model].isdisjoint(now[model]) for model in then.keys() & now.keys())
