"""Membership's production core under the virtual clock: convergence, failure detection and healing, with faults.

One run per behavior, small where size does not matter; `membership_report` measures the same at length.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership.messages import Alive, Gossip, encode
from meshnode.cluster.membership.settings import LAN
from tests.simulation.crowded import Machine
from tests.simulation.membership import Cluster, Node, make_record, plain_swim
from tests.simulation.membership_measures import (
    FalseDeaths,
    cluster_of,
    cost_of_idling,
    formula_s,
    join_storm,
    mass_restart,
    spread_one_update,
    starve,
    time_one_death,
)
from tests.simulation.network import Faults


@pytest.mark.parametrize(("count", "loss", "updates"), [(10, 0.0, 5), (9, 0.25, 60), (30, 0.25, 20), (100, 0.05, 2)])
@pytest.mark.sweep
def test_an_update_reaches_all_no_later_than_the_epidemic_formula(count: int, loss: float, updates: int) -> None:
    cluster, nodes = cluster_of(count, loss=loss)
    cluster.run(75)  # state exchanges have become rare: gossip alone has to do it
    for at in range(updates):
        assert spread_one_update(cluster, nodes[at % count]).all <= formula_s(count, loss)


@pytest.mark.parametrize("seed", range(5))
def test_five_nodes_that_join_one_seed_converge_in_under_a_second(seed: int) -> None:
    assert join_storm(5, seed=seed).spread.all < 1


@pytest.mark.parametrize("loss", [0.0, 0.05])
def test_ten_nodes_that_join_one_seed_converge(loss: float) -> None:
    assert join_storm(10, loss=loss).spread.all < 2


def test_fifty_nodes_that_join_at_once_converge_in_under_five_seconds() -> None:
    assert join_storm(50).spread.all < 5


def test_a_fifth_of_the_mesh_restarts_at_once() -> None:
    assert mass_restart(50, 0.2).spread.all < 10


@pytest.mark.parametrize("seed", range(5))
def test_five_nodes_notice_a_death_in_under_five_seconds(seed: int) -> None:
    cluster, nodes = cluster_of(5, seed=seed)
    cluster.run(3 + seed / 7)
    assert time_one_death(cluster, nodes[2]).all < 5


def test_no_healthy_node_is_believed_dead_at_a_quarter_of_datagrams_lost() -> None:
    cluster, _ = cluster_of(30, loss=0.25, seed=4)
    false = FalseDeaths(cluster)
    cluster.run(60)
    assert false.of_healthy == 0


def test_a_one_way_cut_between_two_nodes_accuses_nobody() -> None:
    cluster, nodes = cluster_of(20)
    cluster.network.cut_one_way(nodes[0].address, nodes[1].address)
    false = FalseDeaths(cluster)
    cluster.run(60)
    assert false.of_healthy == 0


def test_a_node_whose_datagrams_are_blocked_is_reached_over_the_coordination_channel() -> None:
    cluster, nodes = cluster_of(5)
    deaf = nodes[0]
    for other in nodes[1:]:
        for link in ((deaf.address, other.address), (other.address, deaf.address)):
            cluster.network.link_faults[link] = Faults(loss=1.0)
    false = FalseDeaths(cluster)
    cluster.run(30)
    assert false.of_healthy == 0


@pytest.mark.slow
def test_overloaded_nodes_do_not_get_the_healthy_declared_dead() -> None:
    plain = starve(plain_swim(LAN), count=40, sick=2, seconds=60, seed=2)
    assert plain.of_healthy > 0, "the scenario is too mild to show a difference"
    assert starve(LAN, count=40, sick=2, seconds=60, seed=2).of_healthy == 0


@pytest.mark.slow
def test_changing_loads_add_no_traffic_and_delay_no_updates() -> None:
    cluster, nodes = cluster_of(150)
    cluster.run(10)
    idling = cost_of_idling(cluster, nodes, 10).messages

    def work(number: int) -> None:
        node = nodes[number * 7 % len(nodes)]
        cluster.perform(node, node.swim.set_load(8, number % 8 + 1))
        if number < 600:
            cluster.clock.call_later(0.05, lambda: work(number + 1))

    work(0)
    cluster.run(5)
    assert cost_of_idling(cluster, nodes, 10).messages < 1.1 * idling
    assert spread_one_update(cluster, nodes[0]).all <= formula_s(150, 0)
    cluster.run(30)
    loads = {node.node_id: node.swim._view.me.load[2] for node in nodes}
    known = [member.busy == loads[member.node_id] for node in nodes for member in node.swim.members()]
    assert sum(known) > 0.99 * len(known)


def agreed(cluster: Cluster, within_s: float) -> bool:
    """Whether membership converges in time, polling twice a second."""
    for _ in range(int(within_s * 2)):
        if cluster.all_agree():
            return True
        cluster.run(0.5)
    return cluster.all_agree()


def states(node: Node, of: list[Node]) -> set[str]:
    return {member.state for member in node.swim.members() if member.node_id in {other.node_id for other in of}}


@pytest.mark.parametrize(("left", "right"), [(1, 1), (4, 6), (10, 10)])
def test_a_partition_of_two_minutes_heals_unaided(left: int, right: int) -> None:
    cluster, nodes = cluster_of(left + right)
    cluster.run(1)
    one, other = nodes[:left], nodes[left:]
    cluster.network.partition({node.address for node in one}, {node.address for node in other})
    cluster.run(120)
    assert states(one[0], other) == {"dead"}
    assert states(other[0], one) == {"dead"}
    cluster.network.heal()
    assert agreed(cluster, 65)


def test_three_islands_that_were_cut_apart_become_one_mesh_again() -> None:
    cluster, nodes = cluster_of(12)
    islands = [{node.address for node in nodes[at::3]} for at in range(3)]
    cluster.network.partition(*islands)
    cluster.run(60)
    cluster.network.heal()
    assert agreed(cluster, 90)


def test_a_dead_member_is_kept_for_a_day_and_healed_back() -> None:
    cluster, nodes = cluster_of(2)
    cluster.network.partition({nodes[0].address}, {nodes[1].address})
    cluster.run(6 * 3600)
    assert states(nodes[0], [nodes[1]]) == {"dead"}
    cluster.network.heal()
    assert agreed(cluster, 65)


def test_expired_dead_member_is_forgotten_for_good() -> None:
    settings = replace(LAN, dead_kept_ticks=600)
    cluster = Cluster(settings)
    nodes = cluster.warm(4)
    cluster.run(5)
    cluster.kill(nodes[3])
    cluster.run(60)
    assert states(nodes[0], [nodes[3]]) == {"dead"}
    cluster.run(180)
    assert all(node.swim.member(nodes[3].node_id) is None for node in nodes[:3])


@pytest.mark.slow
def test_a_client_that_was_cut_off_for_longer_than_it_is_remembered_comes_back_unaided() -> None:
    settings = replace(LAN, dead_kept_ticks=36_000)
    cluster = Cluster(settings)
    nodes = cluster.warm(3)
    client = cluster.start(replace(make_record("client"), role="client"))
    cluster.join(client, nodes[0])
    assert agreed(cluster, 5)
    cluster.network.partition({node.address for node in nodes}, {client.address})
    cluster.run(1200)
    assert all(node.swim.member(client.node_id) is None for node in nodes)
    cluster.network.heal()
    assert agreed(cluster, 65)


def test_node_returning_at_a_new_address_keeps_its_incarnation() -> None:
    cluster, nodes = cluster_of(5)
    old = nodes[0]
    cluster.kill(old)
    again = cluster.start(make_record(old.name, started=90_000, address="elsewhere:7700"))
    cluster.join(again, nodes[1])
    assert agreed(cluster, 5)
    cluster.run(30)
    assert again.swim.me.incarnation == 90_000


def test_node_returning_with_an_earlier_clock_is_accepted() -> None:
    cluster, nodes = cluster_of(5)
    old = nodes[0]
    cluster.kill(old)
    again = cluster.start(make_record(old.name, started=7, address="elsewhere:7700"))
    cluster.join(again, nodes[1])
    assert agreed(cluster, 5)
    assert not again.stopped_as_twin
    before = again.swim.me.incarnation
    cluster.run(30)
    assert again.swim.me.incarnation <= before + 1


def test_of_two_processes_with_one_identity_the_younger_stops() -> None:
    cluster, nodes = cluster_of(6)
    original = nodes[0]
    copy = cluster.start(make_record(original.name, started=5000, address="copy:7700"))
    cluster.join(copy, nodes[3])  # bypasses the service's duplicate check
    cluster.run(20)
    assert copy.stopped_as_twin
    assert not original.stopped_as_twin
    assert agreed(cluster, 30)
    assert all(node.swim.record(original.node_id) == original.swim.me for node in nodes)


def start_alone(cluster: Cluster, original: Node, peers: list[Node], started: int) -> Node:
    """Start a node's data directory on another host, as the service does when no stored peer responds."""
    copy = cluster.start(make_record(original.name, started=started, address="copy:7700"))
    cluster.perform(copy, copy.swim.describe())
    for peer in peers:
        cluster.perform(copy, copy.swim.expect(peer.swim.alive(peer.node_id)))
    return copy


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(25))
def test_a_clone_that_started_alone_stops_before_any_member_accepts_it(seed: int) -> None:
    cluster = Cluster(seed=seed, faults=Faults(loss=0.05))
    original, *peers = cluster.warm(cluster.rng.randint(3, 6))
    addresses = set()
    cluster.watchers.append(lambda node, change: addresses.add((node.address, change.member.address)))
    copy = start_alone(cluster, original, peers, started=cluster.rng.choice([7, 90_000]))
    cluster.kill(peers.pop())
    if seed % 2:
        cluster.network.cuts |= {(copy.address, original.address), (original.address, copy.address)}
    cluster.run(120)
    assert (copy.stopped_as_twin, original.stopped_as_twin) == (True, False)
    assert not [peer.name for peer in peers if (peer.address, copy.address) in addresses]


@pytest.mark.parametrize("seed", range(5))
def test_a_moved_node_that_started_alone_is_accepted(seed: int) -> None:
    cluster = Cluster(seed=seed, faults=Faults(loss=0.05))
    original, *peers = cluster.warm(3)
    cluster.kill(original)
    cluster.run(10 * seed)
    moved = start_alone(cluster, original, peers, started=90_000)
    assert agreed(cluster, 60)
    assert not moved.stopped_as_twin


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(5))
def test_a_clone_behind_a_partition_stops_when_it_heals(seed: int) -> None:
    cluster = Cluster(seed=seed, faults=Faults(loss=0.05))
    original, near, far = cluster.warm(3)
    copy = start_alone(cluster, original, [near, far], started=90_000)
    links = {(one.address, other.address) for one in (original, near) for other in (copy, far)}
    cluster.network.cuts |= links | {link[::-1] for link in links}
    cluster.run(60)
    cluster.network.cuts.clear()
    cluster.run(120)
    assert (copy.stopped_as_twin, original.stopped_as_twin) == (True, False)
    assert agreed(cluster, 30)


@pytest.mark.parametrize("count", [3, 8])
def test_a_stopped_duplicate_with_the_same_incarnation_is_superseded(count: int) -> None:
    cluster, nodes = cluster_of(count)
    original, misled = nodes[:2]
    incarnation = original.swim.me.incarnation + 1
    copy = replace(original.swim.me, incarnation=incarnation, started=incarnation, address="copy:7700")
    cluster.perform(original, original.swim.describe(tags={"zone": "b"}))
    cluster.perform(misled, misled.swim.step(Gossip(copy.node_id, [encode(Alive(copy))]), copy.address))
    assert original.swim.me.incarnation == incarnation
    cluster.run(60)
    assert all(node.swim.record(original.node_id) == original.swim.me for node in nodes)
    assert agreed(cluster, 5)


@pytest.mark.parametrize(("count", "loss"), [(3, 0.0), (3, 0.25), (30, 0.25)])
def test_graceful_leave_is_never_seen_as_a_death(count: int, loss: float) -> None:
    cluster, nodes = cluster_of(count, loss=loss)
    cluster.run(3)
    gone, others = nodes[0], nodes[1:]
    seen_states: set[str] = set()
    cluster.watchers.append(lambda node, change: seen_states.add(change.member.state))
    cluster.perform(gone, gone.swim.leave())
    assert cluster.run(0.2 if loss == 0 else 2, lambda: gone.swim.leave_complete)
    cluster.kill(gone)
    assert cluster.run(5, lambda: all(_state(node, gone) == "left" for node in others))
    cluster.run(10)
    assert all(_state(node, gone) == "left" for node in others)
    assert "dead" not in seen_states


def _state(at: Node, of: Node) -> str | None:
    member = at.swim.member(of.node_id)
    return member.state if member is not None else None


@pytest.mark.slow
def test_users_events_reach_all_during_a_storm_of_joins() -> None:
    cluster, nodes = cluster_of(30)
    cluster.run(1)
    for i in range(60):
        cluster.join(cluster.start(make_record(f"late{i}")), nodes[i % 5])
    cluster.run(0.3)
    _, effects = nodes[7].swim.broadcast_event("deploy", bytes(200))
    cluster.perform(nodes[7], effects)
    assert cluster.run(3, lambda: all(node.heard for node in nodes))
    cluster.run(5)
    assert all(len(node.heard) == 1 for node in nodes)


def test_the_same_seed_gives_the_same_run() -> None:
    def run() -> tuple[float, int]:
        cluster, nodes = cluster_of(20, loss=0.1, seed=9)
        cluster.run(2)
        return time_one_death(cluster, nodes[3]).all, sum(node.sent_bytes for node in nodes)

    assert run() == run()


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.sweep
def test_slow_nodes_on_a_busy_machine_are_not_suspected(seed: int) -> None:
    machine = Machine(seed=seed)
    nodes = machine.warm(80)
    machine.run(5)
    suspected: list[str] = []
    machine.watchers.append(lambda _, change: suspected.append(change.member.state))
    machine.slower = 10.0  # something else runs there, too
    machine.run(12)
    machine.slower = 1.0
    for number in range(10):  # joins add further load
        machine.join(machine.start(make_record(f"late{number}")), nodes[number])
    assert agreed(machine, 30)
    assert "suspect" not in suspected


@pytest.mark.parametrize("count", [2, 8])
def test_a_member_behind_a_slow_link_is_not_suspected_for_long(count: int) -> None:
    cluster, (slow, *others) = cluster_of(count)
    for other in others:
        cluster.network.link_faults[slow.address, other.address] = Faults(delay_min=1.3, delay_max=1.5)
    states: list[str] = []
    cluster.watchers.append(lambda _, change: states.append(change.member.state))
    cluster.run(25)
    assert "dead" not in states
    states.clear()
    cluster.run(30)
    assert set(states) <= {"alive"}
    assert time_one_death(cluster, slow).all < 30
