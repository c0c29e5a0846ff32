"""Keeps a leader and its follower from timing out while a large message occupies a slow link.

Heartbeats queue behind such a message. The leader therefore announces its size in a small message that goes ahead, and
both sides allow for its transfer at `Settings.slowest_bytes_per_tick`. On a fast link the allowance ends unused a
moment later, so it does not delay failover.
"""

from __future__ import annotations

from consensus.raft.divergence import lineage_for
from consensus.raft.durability import send
from consensus.raft.messages import Append
from consensus.raft.progress import Progress
from consensus.raft.state import Leadership, State


def announce_size(state: State, leadership: Leadership, node: str, peer: Progress, size: int) -> None:
    """Prepare for sending `size` bytes to a follower, if that may take long."""
    if size >= state.settings.large_bytes:
        peer.grace_ticks = max(peer.grace_ticks, state.settings.transfer_ticks(size))
        peer.grace_round = leadership.round
        lineage = lineage_for(state, leadership, peer)
        send(state, node, Append(state.term, 0, 0, state.commit_index, 0, [], state.instance, lineage, size))
