"""Raft node and follower status, for operators and learner promotion."""

from __future__ import annotations

import msgspec

from consensus.raft.configuration import Configuration
from consensus.raft.effects import Role
from consensus.raft.progress import Mode
from consensus.raft.state import State


class FollowerStatistics(msgspec.Struct, frozen=True):
    """The leader's view of a follower, which has caught up when `match_index` is near `commit_index`."""

    match_index: int
    mode: Mode
    silent_ticks: int
    in_flight: int  # Appends not acknowledged yet
    has_forgotten: bool = False  # lost its log; cannot vote until the configuration names its new log epoch


class Statistics(msgspec.Struct, frozen=True):
    """The current status of one node. `followers` is empty except on the leader."""

    role: Role
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    snapshot_index: int
    configuration: Configuration
    disk_stalled_ticks: int
    followers: dict[str, FollowerStatistics]


def describe(state: State) -> Statistics:
    """Collect the node's current statistics."""
    progress = state.leadership.progress if state.leadership else {}
    epoch_of = state.configuration.epoch_of
    return Statistics(
        role=state.role,
        term=state.term,
        leader=state.leader,
        commit_index=state.commit_index,
        applied_index=state.applied_index,
        last_index=state.log.last_index,
        durable_index=state.durability.durable_index,
        snapshot_index=state.snapshot.index,
        configuration=state.configuration,
        disk_stalled_ticks=state.durability.stalled_ticks(state.now),
        followers={
            node: FollowerStatistics(
                peer.match_index,
                peer.mode,
                state.now - peer.contact_at,
                len(peer.window),
                peer.life is not None and peer.life != epoch_of.get(node, peer.life),
            )
            for node, peer in progress.items()
        },
    )
