"""A server returns promptly after a long cut, and dead members cause bounded traffic."""

import os

import pytest

from meshnode.cluster.membership.dead_retries import MAX_PINGS, PINGERS
from meshnode.cluster.membership.settings import LAN
from tests.simulation.membership_measures import cluster_of, cost_of_idling

SEEDS = int(os.environ.get("SEEDS", "6"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
RETRY_S = LAN.retry_interval_ticks * LAN.tick_s


def with_dead_members(live, dead, seed=0):
    cluster, nodes = cluster_of(live + dead, seed=seed)
    for node in nodes[live:]:
        cluster.kill(node)
    cluster.run(90)
    return cluster, nodes[:live]


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_a_server_returns_within_ten_seconds(seed):
    cluster, nodes = with_dead_members(live=(2, 3, 5)[seed % 3], dead=(0, 40)[seed % 2], seed=seed)
    cluster.network.partition({nodes[0].address}, {node.address for node in nodes[1:]})
    cluster.run(cluster.rng.uniform(120, 240))
    cluster.network.heal()
    cluster.run(10)
    assert {one.swim.member(other.node_id).state for one in nodes for other in nodes} == {"alive"}


@pytest.mark.parametrize(("live", "dead"), [(3, 100), (30, 5)])
def test_pings_to_dead_members_are_bounded_for_each_sender_and_receiver(live, dead):
    usual = cost_of_idling(*with_dead_members(live, 0), 100).messages
    extra = cost_of_idling(*with_dead_members(live, dead), 100).messages - usual
    assert extra * RETRY_S == pytest.approx(min(MAX_PINGS[0], PINGERS * dead / live), rel=0.25)


def test_pings_to_dead_members_use_up_no_gossip():
    cluster, nodes = with_dead_members(3, 40)
    for _ in range(50):
        _, effects = nodes[0].swim.broadcast_event("tick", b"")
        cluster.perform(nodes[0], effects)
        cluster.run(0.7)
    assert [len(node.heard) for node in nodes] == [50] * 3
