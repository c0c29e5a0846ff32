"""Measures leader failover time with the production Raft core in virtual time.

    python -m benchmarks.consensus.elections [SEEDS]

Times run from the kill to the next leader's first commit, with a write every 5 ms. Messages take 0.1 to 1 ms, syncs 0.1
to 3 ms, and nodes tick independently. More than one term means a split vote.

`heard`: followers see the links break, as when a process dies. `silent`: they do not, as in a power failure. `stalls`:
processes pause for up to 0.4 s but none dies, so every election is spurious. `SLOW` adds delay to every link or sync.
"""

from __future__ import annotations

import random
import statistics
import sys
from functools import partial

from consensus.raft import Configuration, Raft, Settings, founding
from consensus.raft.effects import Apply, Effect, Persist, Role, Send
from consensus.raft.messages import NOOP
from meshnode.state.replication.replica import SPREAD_S, TICK_S
from tests.simulation.network import Clock

SETTINGS = Settings(reserve_ticks=1)
SLOW = {"600 ms round trip": (0.6, 0.0), "0.8 s syncs": (0.0, 0.8), "both": (0.6, 0.8)}


class Cluster:
    """Raft cores that process every tick, on a simulated network."""

    def __init__(self, seed: int, count: int, round_trip_s: float = 0.0, sync_s: float = 0.0) -> None:
        self.delay_s, self.sync_s = round_trip_s / 2, sync_s
        self.rng = random.Random(seed)
        self.clock = Clock()
        names = [f"n{number}" for number in range(count)]
        stored = founding(Configuration(tuple(names)))
        self.cores = {name: Raft(name, SETTINGS, random.Random(f"{seed} {name}"), stored) for name in names}
        self.awake_at = dict.fromkeys(names, 0.0)  # end of each node's stall
        self.synced_at = dict.fromkeys(names, 0.0)
        self.led: list[float] = []  # when a leader committed its first entry
        for name in names:
            self.clock.call_later(self.rng.uniform(0, TICK_S), partial(self.tick, name, 0.0))

    def at(self, name: str, delay_s: float, step: partial[list[Effect]]) -> None:
        """Run a node's step after a delay, or once its stall ends."""

        def take() -> None:
            if name not in self.cores:
                return
            if self.clock.now < self.awake_at[name]:
                self.clock.call_at(self.awake_at[name], take)
            else:
                self.perform(name, step())

        self.clock.call_later(delay_s, take)

    def tick(self, name: str, ticked_at: float) -> None:
        if name in self.cores:
            now = max(self.clock.now, self.awake_at[name])
            if now > self.clock.now:
                self.clock.call_at(now, partial(self.tick, name, ticked_at))
                return
            ticks = round((now - ticked_at) / TICK_S) if ticked_at else 1
            self.perform(name, self.cores[name].tick(max(1, ticks)))
            self.clock.call_later(TICK_S, partial(self.tick, name, now))

    def perform(self, name: str, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send) and effect.to in self.cores:
                core = self.cores[effect.to]
                delay_s = self.delay_s + self.rng.uniform(0.0001, 0.001)
                self.at(effect.to, delay_s, partial(core.step, name, effect.message))
            elif isinstance(effect, Persist):  # syncs complete in order
                done = self.synced_at[name] = max(
                    self.synced_at[name] + 1e-9, self.clock.now + self.sync_s + self.rng.uniform(0.0001, 0.003)
                )
                self.at(name, done - self.clock.now, partial(self.cores[name].persisted, effect.number))
            elif isinstance(effect, Apply) and self._begins_to_lead(name, effect):
                self.led.append(self.clock.now)

    def _begins_to_lead(self, name: str, effect: Apply) -> bool:
        return self.cores[name].role is Role.LEADER and any(entry.kind == NOOP for entry in effect.entries)

    def leader(self) -> str | None:
        return next((name for name, core in self.cores.items() if core.role is Role.LEADER), None)

    def write(self) -> None:
        """Propose a write every 5 ms while there is a leader."""
        leader = self.leader()
        if leader is not None and self.clock.now >= self.awake_at[leader]:
            self.perform(leader, self.cores[leader].propose([bytes(64)]))
            self.at(leader, SPREAD_S, partial(self.cores[leader].spread))
        self.clock.call_later(0.005, self.write)

    def stall(self) -> None:
        name = self.rng.choice(sorted(self.cores))
        self.awake_at[name] = self.clock.now + self.rng.uniform(0.01, 0.4)
        self.clock.call_later(self.rng.expovariate(1.0), self.stall)


def without_leader(seed: int, count: int, *, heard: bool, slow: tuple[float, float] = (0.0, 0.0)) -> tuple[float, int]:
    """Seconds to the next leader's first commit, and how many terms that took."""
    cluster = Cluster(seed, count, *slow)
    if any(slow):  # until the delays of the first election are forgotten
        cluster.clock.run_until(40.0)
    cluster.write()
    cluster.clock.run_until(cluster.clock.now + 1.5 + cluster.rng.random() / 4)
    leader = cluster.leader()
    assert leader is not None, "somebody leads by then"
    killed_at, term = cluster.clock.now, cluster.cores[leader].term
    del cluster.cores[leader]
    cluster.led.clear()
    for name in cluster.cores if heard else ():
        cluster.at(
            name, cluster.delay_s + cluster.rng.uniform(0.0001, 0.005), partial(cluster.cores[name].lost, leader)
        )
    assert cluster.clock.run_until(killed_at + 60.0, lambda: bool(cluster.led)), "the others elect one"
    return cluster.led[0] - killed_at, max(core.term for core in cluster.cores.values()) - term


def false_elections(seed: int, count: int, minutes: float) -> int:
    """Count leader changes while all nodes are alive."""
    cluster = Cluster(seed, count)
    cluster.clock.run_until(3.0)
    cluster.led.clear()
    cluster.stall()
    cluster.clock.run_until(3.0 + minutes * 60)
    return len(cluster.led)


def main(seeds: int) -> None:
    """Print a table."""
    for count in (3, 5):
        for how in ("heard", "silent", *SLOW):
            slow = SLOW.get(how, (0.0, 0.0))
            runs = [without_leader(seed, count, heard=how != "silent", slow=slow) for seed in range(seeds)]
            times_ms = sorted(time_s * 1000 for time_s, _ in runs)
            split = sum(terms > 1 for _, terms in runs) / seeds
            middle, late = statistics.median(times_ms), times_ms[int(seeds * 0.95)]
            print(
                f"{count} voters, {how:<17}  median {middle:.0f} ms, 95 % {late:.0f}, longest {times_ms[-1]:.0f}",
                end="",
            )
            print(f"; more than one term {split:.1%}", flush=True)
        wrong = sum(false_elections(seed, count, 2.0) for seed in range(max(1, seeds // 20)))
        print(f"{count} voters, stalls  {wrong / (max(1, seeds // 20) * 2.0):.2f} false elections a minute", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 300)
