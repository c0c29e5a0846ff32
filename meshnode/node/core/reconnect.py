"""Finds a node's mesh again: retries the seeds while it is alone or has no leader, and invites restarted peers back.

Gossip only retries members that it remembers as dead, and only within one mesh. That misses a seed that left or moved,
and a founder that restarted without its state or a seed that founded a second mesh (see `former_mesh`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.udp_transport import SocketAddress, address_of
from meshnode.core.addresses import is_virtual
from meshnode.core.backoff import backoff_delay
from meshnode.errors import ConfigError, JoinError
from meshnode.mesh import Member

INVITE_INTERVAL_S = 2.0
SEED_INVITE_INTERVAL_S = 10.0  # while no node is missing; it costs a DNS lookup
INVITE_FOR_S = 24 * 3600.0
MAX_INVITED = 8  # the most recent departures
INVITERS = 3  # so that the traffic does not grow with the mesh
RETRY_S, RETRY_MAX_S, ATTEMPT_S = 2.0, 15.0, 5.0


async def retry_seeds(
    membership: Membership,
    seeds: Sequence[str],
    *,
    has_leader: Callable[[], bool],
    resolve: Callable[[str], Awaitable[list[SocketAddress]]],
) -> None:
    """Contact the seeds, with backoff, whenever no other node is alive or there is no leader. Runs until cancelled."""
    backoff_s, has_had_peers = RETRY_S, False
    while True:
        is_alone = len(_live_nodes(membership.members())) <= 1
        has_had_peers |= not is_alone
        if not is_alone and has_leader():
            backoff_s = RETRY_S
        elif not is_alone:
            for seed in seeds:  # one at a time, because a join ends with the first response
                with contextlib.suppress(JoinError, ConfigError, OSError):
                    async with asyncio.timeout(ATTEMPT_S):
                        addresses = set(map(address_of, await resolve(seed)))
                    live = {member.address for member in _live_nodes(membership.members())}
                    if seed not in live:
                        await membership.contact(sorted(addresses - live), ATTEMPT_S)
            backoff_s = backoff_delay(backoff_s, RETRY_MAX_S)
        elif not (has_had_peers and membership.me.outbound_only):  # its uplink reconnects by itself
            with contextlib.suppress(JoinError):
                await membership.contact(seeds, ATTEMPT_S)
            backoff_s = backoff_delay(backoff_s, RETRY_MAX_S)
        await asyncio.sleep(backoff_s)


async def invite_absent(membership: Membership, seeds: Sequence[str], *, may_move: Callable[[], bool]) -> None:
    """Invite the nodes that died or left, and the seeds that are no members. Runs until cancelled.

    may_move: whether this node would follow an invitation itself. It then invites no seed, or two could swap meshes.
    """
    departed: dict[str, float] = {}  # address -> when it was first missed, oldest first
    seeds_due_at = 0.0
    while True:
        members, now = membership.members(), asyncio.get_running_loop().time()
        live = _live_nodes(members)
        in_use = {member.address for member in live}
        for member in members:
            if member.role == "node" and not member.batch_job and not is_virtual(member.address):
                departed.setdefault(member.address, now)
        departed = {
            address: at for address, at in departed.items() if address not in in_use and now - at < INVITE_FOR_S
        }
        inviters = sorted(member.node_id for member in live if not member.outbound_only)[:INVITERS]
        if membership.me.node_id in inviters:
            for address in list(departed)[-MAX_INVITED:]:
                membership.invite(address)
            are_seeds_due = departed or len(live) == 1 or now >= seeds_due_at
            if seeds and are_seeds_due and not may_move():
                seeds_due_at = now + SEED_INVITE_INTERVAL_S
                await membership.invite_seeds(seeds, except_at=in_use)
        await asyncio.sleep(INVITE_INTERVAL_S)


def _live_nodes(members: Sequence[Member]) -> list[Member]:
    return [member for member in members if member.role == "node" and member.state in ("alive", "suspect")]
