"""Measures how fast many deaths are detected, and the false alarms in conditions that resemble them.

python -m tests.simulation.mass_failure deaths --sizes 25 100 --runs 20
python -m tests.simulation.mass_failure alarms --runs 20
"""

from __future__ import annotations

import argparse
import math
import statistics
from collections import Counter
from functools import partial

from tests.simulation.crowded import Machine
from tests.simulation.membership import Cluster, make_record
from tests.simulation.membership_measures import cluster_of, make_sick
from tests.simulation.network import Faults


def time_deaths(count, lost, seed, *, loss=0.0, within_s=300):
    """Kill `lost` of `count` nodes together. Return the seconds until every survivor has declared them all dead."""
    cluster, nodes = cluster_of(count, seed=seed, loss=loss)
    cluster.run(cluster.rng.uniform(3, 6) + (40 if count <= 100 else 0))  # until state exchanges are rare
    started = cluster.clock.now
    for node in nodes[:lost]:
        cluster.kill(node)
    alarms = count_alarms(cluster, nodes[lost:])
    while cluster.clock.now - started < within_s:
        cluster.run(0.1)
        assert not alarms["dead"], "a survivor was declared dead"
        if all(node.core.statistics()["live"] == count - lost for node in nodes[lost:]):
            return cluster.clock.now - started
    return math.inf


def count_alarms(cluster, *groups):
    """Return a counter of how often a node moves a member of its own group into each state."""
    group_of = {node.address: number for number, group in enumerate(groups) for node in group}
    alarms = Counter()

    def watch(node, change):
        is_same_group = group_of.get(node.address, -1) == group_of.get(change.member.address)
        if is_same_group and change.member.state != change.before:
            alarms[change.member.state] += 1

    cluster.watchers.append(watch)
    return alarms


class LossyChannels(Cluster):
    """A cluster whose channel requests fail as often as a round trip of datagrams."""

    def _ask(self, node, peer, message):
        if self.rng.random() < (1 - self.network.faults.loss) ** 2:
            super()._ask(node, peer, message)


def packet_loss(count, loss, seed):
    """Lose a share of all packets for two minutes."""
    cluster = LossyChannels(seed=seed, faults=Faults(loss=loss))
    alarms = count_alarms(cluster, cluster.warm(count))
    cluster.run(120)
    return alarms


def overload(slowdown, seed):
    """Slow down a machine with 80 nodes for 12 s, and then start ten more."""
    machine = Machine(seed=seed)
    nodes = machine.warm(80)
    alarms = count_alarms(machine, nodes)
    machine.run(5)
    machine.slower = slowdown
    machine.run(12)
    machine.slower = 1.0
    for number in range(10):
        machine.join(machine.start(make_record(f"late{number}")), nodes[number])
    machine.run(50)
    return alarms


def starvation(seed):
    """Starve 4 of 25 nodes for a minute."""
    cluster, nodes = cluster_of(25, seed=seed)
    alarms = count_alarms(cluster, nodes[4:])
    make_sick(cluster, nodes[:4])
    cluster.run(60)
    return alarms


def partition(count, cut_off, seed):
    """Cut off some nodes for 2 to 60 s, and count the alarms within each side until the mesh has healed."""
    cluster, nodes = cluster_of(count, seed=seed)
    seconds = math.exp(cluster.rng.uniform(math.log(2), math.log(60)))
    cluster.run(10)
    sides = (nodes[:cut_off], nodes[cut_off:])
    alarms = count_alarms(cluster, *sides)
    cluster.network.partition(*({node.address for node in side} for side in sides))
    cluster.run(seconds)
    cluster.network.heal()
    for _ in range(12):
        cluster.run(10)
        if cluster.all_agree():
            return alarms
    raise AssertionError("the mesh has not healed")


CONDITIONS = {
    "25 % loss, 25 nodes": partial(packet_loss, 25, 0.25),
    "40 % loss, 25 nodes": partial(packet_loss, 25, 0.4),
    "40 % loss, 5 nodes": partial(packet_loss, 5, 0.4),
    "10 times slower": partial(overload, 10),
    "25 times slower": partial(overload, 25),
    "4 of 25 starved": starvation,
    "1 of 25 cut off": partial(partition, 25, 1),
    "3 of 25 cut off": partial(partition, 25, 3),
    "25 of 50 cut off": partial(partition, 50, 25),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measure", choices=["deaths", "alarms"])
    parser.add_argument("--sizes", type=int, nargs="+", default=[25, 100])
    parser.add_argument("--percents", type=int, nargs="+", default=[0, 50, 75, 90], help="0 kills one node")
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--seed", type=int, default=7000)
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.runs)
    if arguments.measure == "alarms":
        for name, condition in CONDITIONS.items():
            alarms = sum(map(condition, seeds), Counter())
            print(f"{name}: {alarms['suspect']} suspicions, {alarms['dead']} deaths", flush=True)
        return
    for size in arguments.sizes:
        for percent in arguments.percents:
            lost = max(1, math.ceil(size * percent / 100))
            times = [time_deaths(size, lost, seed) for seed in seeds]
            print(f"{lost} of {size}: median {statistics.median(times):.1f} s, at most {max(times):.1f} s", flush=True)


if __name__ == "__main__":
    main()
