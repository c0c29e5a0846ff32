"""Nodes detect a dead leader from its closed connections, without a timeout."""

from __future__ import annotations

from functools import partial

import pytest

from consensus.raft import Settings
from meshnode.state.replication import replica
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


async def test_the_next_leader_is_elected_without_waiting_out_the_timeout(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica, "Settings", partial(Settings, election_timeout_ticks=50_000))  # 1,000 s
    monkeypatch.setattr("consensus.raft.election.RIVAL_TICKS", 50_000)  # or a stall could split the vote
    await nodes.start_voters(3)
    await nodes.crash((await nodes.elected()).name)
    await nodes.elected()


async def test_losing_another_channel_does_not_affect_the_leader(nodes: Nodes) -> None:
    await nodes.start_voters(3)
    leader, follower = await nodes.elected(), (await nodes.rest())[0]
    state = follower.mesh.state
    await until(lambda: state._replica.core.leader == leader.node_id, "it to follow")
    state.lost(leader.node_id)  # as the node does for each channel
    assert not state._replica.core.state.is_leader_link_lost
