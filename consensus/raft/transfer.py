"""Leadership transfer (dissertation §3.10): stop proposing, let the target catch up, then send TimeoutNow."""

from __future__ import annotations

from consensus.errors import ChangeRefused, TransferUnderWay
from consensus.raft import deferred_followers, replication
from consensus.raft.durability import send
from consensus.raft.messages import TimeoutNow
from consensus.raft.roles import become_follower, disk_timeout_ticks, failure_timeout_ticks
from consensus.raft.state import Handover, State


def begin(state: State, target: str) -> None:
    """Start transferring leadership to a voter, aborting after an election timeout. Raises Refused."""
    leadership = replication.require_leadership(state)
    if leadership.handover is not None:
        raise TransferUnderWay(leadership.handover.target)
    if target not in state.configuration.voters:
        raise ChangeRefused(f"{target} is not a voter and cannot become leader")
    if target == state.id:
        return
    deferred_followers.stop_deferring(state)
    leadership.handover = Handover(target, state.now + failure_timeout_ticks(state) + state.durability.latency_ticks)
    maybe_hand_over(state)


def maybe_hand_over(state: State) -> None:
    """Send TimeoutNow once the target has caught up, or abort an expired transfer."""
    leadership = replication.require_leadership(state)
    handover = leadership.handover
    if handover is None:
        return
    peer = leadership.progress.get(handover.target)
    if peer is None or state.now >= handover.deadline:
        leadership.handover = None
    elif peer.match_index == state.log.last_index:
        # TimeoutNow may arrive arbitrarily late, and its election overrides the lease.
        leadership.may_lease = False
        send(state, handover.target, TimeoutNow(state.term))


def is_disk_outpaced(state: State) -> bool:
    """Whether another voter has long had entries that this leader still cannot persist.

    Slowness alone is no reason to resign: the other disks may be as slow, or there may be no other voter.
    """
    durability = state.durability
    if not durability.writes:
        return False
    write = durability.writes[0]
    if write.overtaken_at is None:
        progress, voters = replication.require_leadership(state).progress, state.configuration.voters
        if any(node in progress and progress[node].match_index >= write.last_index for node in voters):
            write.overtaken_at = state.now
        return False
    return state.now - write.overtaken_at > disk_timeout_ticks(state)


def resign(state: State) -> None:
    """Step down immediately and tell the most up-to-date voter to campaign."""
    progress = replication.require_leadership(state).progress
    voters = [node for node in state.configuration.voters if node in progress]
    if voters:
        best = max(voters, key=lambda node: (progress[node].match_index, progress[node].contact_at))
        send(state, best, TimeoutNow(state.term))
    become_follower(state, state.term, None)
