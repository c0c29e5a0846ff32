"""Live values under a virtual clock: latency, cost, and what a watcher sees when messages are lost or reordered."""

from __future__ import annotations

import itertools
import os
import random

import msgspec
import pytest

from meshnode.core.live import protocol
from meshnode.core.live.feeds import MAX_MESSAGES_PER_S
from meshnode.core.live.messages import EXPIRY_S, REFRESH_S, Announce, Value, Watch
from meshnode.core.live.protocol import SWEEP_S
from meshnode.core.live.subscriptions import Subscription
from tests.simulation.live.cluster import Cluster, Publisher, Subscriber
from tests.simulation.network import Faults

SEEDS = int(os.environ.get("SEEDS", "10"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
TRANSIT_S = 0.5  # the longest delay of the faulty network
STALE_S = EXPIRY_S + SWEEP_S + 2 * (TRANSIT_S + 0.01)


def simulate(seed: int) -> None:
    faults = Faults(loss=seed % 4 * 0.15, duplication=0.1, reorder=0.3, reorder_delay=TRANSIT_S)
    cluster, numbers = Cluster(5, seed, faults), itertools.count()
    rng, ids = cluster.rng, cluster.ids
    publishers = {node_id: Publisher(cluster, node_id) for node_id in ids[:2]}
    shared, direct = Subscriber(cluster, ids[2]), Subscriber(cluster, ids[3], node=ids[0])
    for _ in range(120):
        publisher, action = publishers[rng.choice(ids[:2])], rng.random()
        if action < 0.7:
            publisher.set(None if action < 0.1 else next(numbers))
        elif action < 0.75:
            publisher.set(None)
            cluster.kill(publisher.node_id)
            cluster.start(publisher.node_id)
            publisher.attach()
        elif action < 0.8:
            cluster.network.cut_one_way(*rng.sample(ids, 2))
        elif action < 0.82:
            cluster.network.heal()
        elif action < 0.87:  # members disagree about the hub
            cluster.nodes[rng.choice(ids)].set_hubs(sorted(rng.sample(ids, 3)))
        cluster.run(rng.choice((0.001, 0.03, 0.5)))
        for origin, value in (*shared.values.items(), *direct.values.items()):
            replaced_at = publishers[origin].replaced_at.get(value, cluster.clock.now)
            assert cluster.clock.now - replaced_at <= STALE_S, "an outdated value must expire"
    cluster.network.heal()
    cluster.network.faults = Faults()
    for node in cluster.nodes.values():
        node.set_hubs(ids)
    cluster.run(STALE_S)
    current = {origin: one.value for origin, one in publishers.items() if one.value is not None}
    assert shared.values == current
    assert direct.values == {origin: value for origin, value in current.items() if origin == ids[0]}
    for subscriber, origin in itertools.product((shared, direct), publishers):
        seen = [value for sender, value in subscriber.history if sender == origin]
        for earlier, later in itertools.pairwise(seen):
            assert earlier is None or later is None or earlier < later, "a value must never be replaced by an older one"


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_loss_and_reordering_delay_but_never_mislead(seed: int) -> None:
    simulate(seed)


def test_the_simulation_notices_ignored_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    receive, arrivals = Subscription.receive, itertools.count()
    monkeypatch.setattr(
        Subscription, "receive", lambda self, one: receive(self, msgspec.structs.replace(one, version=next(arrivals)))
    )
    with pytest.raises(AssertionError, match="older one"):
        list(map(simulate, range(10)))


@pytest.mark.parametrize("is_direct", [True, False])
def test_changes_arrive_within_milliseconds_and_bursts_are_coalesced(is_direct: bool) -> None:
    cluster = Cluster(10)
    publisher = Publisher(cluster, cluster.ids[0])
    subscriber = Subscriber(cluster, cluster.ids[1], node=publisher.node_id if is_direct else None, interval_s=0.02)
    publisher.set(0)
    cluster.run(1)
    publisher.set(1)
    cluster.run(0.005)
    assert subscriber.values == {publisher.node_id: 1}
    reads = publisher.reads
    for number in range(2, 1002):
        publisher.set(number)
        cluster.run(0.001)
    cluster.run(0.05)
    assert subscriber.values == {publisher.node_id: 1001}
    assert publisher.reads - reads <= 52


def test_a_lost_last_update_is_repaired_by_the_next_renewal() -> None:
    cluster = Cluster(2)
    publisher = Publisher(cluster, cluster.ids[0])
    subscriber = Subscriber(cluster, cluster.ids[1], node=publisher.node_id)
    publisher.set(1)
    cluster.run(0.1)
    cluster.network.cut_one_way(*cluster.ids)
    publisher.set(2)
    cluster.run(0.1)
    cluster.network.heal()
    assert subscriber.values == {publisher.node_id: 1}
    cluster.run(REFRESH_S + SWEEP_S)
    assert subscriber.values == {publisher.node_id: 2}


def test_a_restart_with_the_clock_set_back_only_delays() -> None:
    cluster = Cluster(2)
    cluster.run(10)
    cluster.start(cluster.ids[0])
    publisher = Publisher(cluster, cluster.ids[0])
    subscriber = Subscriber(cluster, cluster.ids[1], node=publisher.node_id)
    publisher.set(1)
    cluster.run(1)
    cluster.kill(publisher.node_id)
    cluster.start(publisher.node_id, first_version=1)
    publisher.attach()
    publisher.set(2)
    cluster.run(EXPIRY_S + REFRESH_S + 2 * SWEEP_S)
    assert [value for _, value in subscriber.history] == [1, None, 2]


def test_a_topic_moves_at_once_when_its_hub_dies() -> None:
    cluster = Cluster(10)
    hub = cluster.nodes[cluster.ids[0]].hub_of("t")
    others = [node_id for node_id in cluster.ids if node_id != hub]
    publisher, subscriber = Publisher(cluster, others[0]), Subscriber(cluster, others[1])
    publisher.set(1)
    cluster.run(1)
    cluster.kill(hub)
    publisher.set(2)
    for node in cluster.nodes.values():
        node.set_hubs(others)
    cluster.run(0.05)
    assert [value for _, value in subscriber.history] == [1, 2]
    cluster.nodes[others[1]].forget(publisher.node_id)
    cluster.run(REFRESH_S + SWEEP_S)
    assert [value for _, value in subscriber.history] == [1, 2, None], "the hub's copy must not bring it back"


@pytest.mark.slow
def test_a_thousand_nodes_send_only_to_watchers_and_then_nothing() -> None:
    cluster = Cluster(1000)
    publishers = [Publisher(cluster, node_id) for node_id in cluster.ids]
    cluster.run(5)
    assert not cluster.sent
    assert not cluster.timers.pending

    hub, active = cluster.nodes[cluster.ids[0]].hub_of("t"), publishers[:3]
    for number in range(100):
        for publisher in active:
            publisher.set(number)
        cluster.run(0.01)
    assert cluster.sent == {(one.node_id, hub): 1 for one in active}, "an unwatched value is only announced"

    subscribers = [Subscriber(cluster, node_id) for node_id in cluster.ids]
    cluster.run(1)
    cluster.sent.clear()
    for number in range(100, 300):
        active[0].set(number)
        cluster.run(0.01)
    assert all(hub in pair for pair in cluster.sent), "connections form a star"
    assert sum(count for (source, _), count in cluster.sent.items() if source == hub) <= 4 * MAX_MESSAGES_PER_S
    cluster.run(2)
    assert all(one.values == {each.node_id: each.value for each in active} for one in subscribers)

    for publisher in active:
        publisher.set(None)
    for subscriber in subscribers:
        subscriber.stop()
    cluster.run(EXPIRY_S + 2 * REFRESH_S)
    assert not cluster.timers.pending


def test_bad_messages_cost_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "MAX_TOPICS", 10)
    cluster, rng = Cluster(3), random.Random(0)
    me, owner, other = cluster.ids
    node, subscriber = cluster.nodes[me], Subscriber(cluster, me, node=owner)
    node.receive(other, msgspec.msgpack.encode(Value("t", False, owner, 1, 5.0, b"1")))
    node.receive(owner, msgspec.msgpack.encode(Value("t", False, owner, 1, float("nan"), b"1")))
    assert not subscriber.history
    subscriber.stop()
    for number in range(300):
        message = rng.choice([Watch(str(number), number % 2 == 0, float("nan")), Announce(str(number))])
        payload = bytearray(msgspec.msgpack.encode(message))
        payload[rng.randrange(len(payload))] = rng.randrange(256)
        node.receive(other, bytes(payload))
    cluster.run(0.1)
    assert cluster.sent[me, other] <= 20
    cluster.run(EXPIRY_S + 2 * REFRESH_S)
    assert not cluster.timers.pending
