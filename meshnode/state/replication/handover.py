"""Hands over a node's part in Raft before it goes offline.

step_down    a stop: the node keeps its vote, and another voter takes over leadership
retire       the node also leaves the configuration
"""

from __future__ import annotations

import asyncio
import contextlib

from consensus.errors import Refused
from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import LocateLeader, RaftView, Retire
from meshnode.state.replication.replica import Replica
from meshnode.state.replication.steadiness import can_take_over
from meshnode.state.replication.voter_manager import VoterManager

log = get_logger("meshnode.voters")

HANDOVER_S = 2.0
_POLL_S = 0.05


async def step_down(mesh: Mesh, replica: Replica) -> None:
    """Transfer leadership if the other voters can continue without this node, or else warn that writes will pause."""
    me, voters = mesh.me.node_id, replica.configuration.voters
    peers = [m for m in mesh.members() if m.state == "alive" and m.node_id != me]
    successors = [m.node_id for m in peers if m.node_id in voters]
    if 2 * len(successors) <= len(voters):
        if any(m.role == "node" for m in peers):
            log.warning("writes pause until this node is back; if it will not return, use `meshnode leave` instead")
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(HANDOVER_S):
            while (leadership := replica.core.state.leadership) is not None:
                progress = [(peer.contact_at, peer.match_index, node) for node, peer in leadership.progress.items()]
                if candidates := [one for one in progress if one[2] in successors]:
                    with contextlib.suppress(Refused):  # the previous attempt is still in progress
                        replica.transfer(max(candidates)[2])
                await asyncio.sleep(_POLL_S)


async def retire(mesh: Mesh, replica: Replica, manager: VoterManager) -> RaftView | None:
    """Leave the configuration, unless this is the last voter and no node can succeed it.

    Return the view of the leader that removed this node, if that was another node.
    """
    me = mesh.me.node_id
    if me not in replica.configuration.members or not _can_retire(mesh, replica):
        return None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(HANDOVER_S):
            while me in replica.configuration.members:
                if replica.leads:
                    await manager.remove_node(me)
                elif (leader := replica.core.leader) is not None:
                    with contextlib.suppress(MeshError):
                        if await mesh.request(leader, Retire(), timeout_s=HANDOVER_S):
                            return await mesh.request(leader, LocateLeader(), timeout_s=HANDOVER_S)
                await asyncio.sleep(_POLL_S)
    return None


def _can_retire(mesh: Mesh, replica: Replica) -> bool:
    me, voters = mesh.me, replica.configuration.voters
    peers = [m for m in mesh.members() if m.state == "alive" and m.node_id != me.node_id]
    if any(m.node_id in voters or can_take_over(m, me) for m in peers):
        return True
    if me.node_id in voters and any(m.role == "node" for m in peers):
        log.warning("no other node is steady enough to take this node's vote; writes stop until it is back")
    return False
