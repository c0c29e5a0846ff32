"""Many deaths are detected nearly as fast as one, without more false alarms. `mass_failure` measures both at length."""

import os

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership.release_info import parse_release_info
from tests.simulation.mass_failure import count_alarms, packet_loss, partition, time_deaths
from tests.simulation.membership import Cluster, make_record
from tests.simulation.membership_measures import cluster_of, time_one_death

FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("SEEDS", "3")))
ONE_DEATH_S = {25: 6.7, 100: 9.4}  # medians, by mesh size


@pytest.mark.parametrize("seed", SEEDS)
def test_most_of_25_nodes_die_together(seed):
    lost = (13, 19, 23)[seed % 3]
    assert time_deaths(25, lost, seed) < 3 * ONE_DEATH_S[25]


@pytest.mark.parametrize("seed", SEEDS[::20])
def test_most_of_100_nodes_die_together(seed):
    lost = (90, 75, 50)[seed % 3]
    assert time_deaths(100, lost, seed) < 3 * ONE_DEATH_S[100]


@pytest.mark.parametrize("seed", [509, 1103])
def test_the_only_witness_counts_although_it_first_acknowledges_another_ping(seed):
    assert time_deaths(25, 23, seed) < 3 * ONE_DEATH_S[25]


def test_many_deaths_are_detected_despite_some_loss():
    assert time_deaths(25, 20, seed=1, loss=0.05) < 3 * ONE_DEATH_S[25]


@pytest.mark.parametrize("gap_s", [2, 4, 8, 15])
def test_a_second_wave_takes_the_witnesses(gap_s):
    cluster, nodes = cluster_of(25)
    alarms = count_alarms(cluster, nodes[22:])
    for wave in (nodes[:11], nodes[11:22]):
        cluster.run(gap_s)
        for node in wave:
            cluster.kill(node)
    cluster.run(3 * ONE_DEATH_S[25])
    assert [node.core.statistics()["live"] for node in nodes[22:]] == [3, 3, 3]
    assert not alarms


@pytest.mark.parametrize("seed", SEEDS[::4])
def test_a_healing_partition_causes_no_death_within_either_side(seed):
    assert partition(25, (3, 12, 1)[seed % 3], seed)["dead"] == 0


def test_packet_loss_is_not_mistaken_for_a_mass_failure():
    assert packet_loss(25, 0.25, seed=1)["dead"] == 0


def time_death_after_joins(seed):
    cluster = Cluster(seed=seed)
    founder = cluster.start(make_record("founder"))
    cluster.run(cluster.rng.uniform(0, 40))
    joiners = [cluster.start(make_record(f"n{number}")) for number in range(5)]
    for node in joiners:
        cluster.join(node, founder)
        cluster.run(0.01)
    cluster.run(5, cluster.all_agree)
    victim = joiners.pop()
    for node in (founder, *joiners):  # the connections of the join are still open, and all break together
        cluster.perform(node, node.swim.probe_on_hint(victim.node_id))
    return time_one_death(cluster, victim).all


def test_simultaneous_accusers_receive_each_others_confirmations():
    assert max(map(time_death_after_joins, range(100))) < 4


@pytest.mark.parametrize("kind", ["client", "worker"])
@pytest.mark.parametrize("seed", range(2))
def test_dead_clients_and_workers_do_not_delay_a_returning_server(kind, seed):
    cluster, (founder, other) = cluster_of(2, seed=seed)
    worker_tags = replace(parse_release_info(""), voter="never").add_to({})
    fields = {"role": "client"} if kind == "client" else {"tags": worker_tags}
    gone = [cluster.start(replace(make_record(f"gone{number}"), **fields)) for number in range(31)]
    for node in gone:
        cluster.join(node, other)
    cluster.run(3)
    for node in gone:
        cluster.kill(node)
    cluster.network.partition({founder.address}, {other.address})
    assert cluster.run(400, lambda: other.core.statistics()["live"] == 1)
    cluster.kill(founder)
    returned = cluster.start(make_record(founder.name, started=90_000))
    for peer in (*gone, other):  # as the service does when no stored peer responds
        cluster.perform(returned, returned.swim.expect(peer.core.alive(peer.node_id)))
    cluster.network.heal()
    assert cluster.run(7, cluster.all_agree)
