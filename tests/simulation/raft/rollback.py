"""A cluster whose voters' disks are rolled back to earlier file system snapshots, among the usual faults.

That loses committed entries, so Raft's invariants no longer hold. These do:

no mixture       a node applies only what a leader has applied after the same earlier entries
copy kept        a node never installs a snapshot that lacks entries it has applied
reads            a follower serves a linearizable read only from its leader's history
no silence       in the end, each member of a leader's configuration has its history, or reports divergence
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

from consensus.errors import ProtocolViolation
from consensus.raft import Configuration, Raft, Snapshot
from consensus.raft.effects import Apply, Role
from consensus.raft.messages import COMMAND, Message
from meshnode.state.replication.proposal_batches import ProposalBatch
from tests.simulation.raft.clients import Client
from tests.simulation.raft.host import Host
from tests.simulation.raft.invariants import InvariantChecker, check
from tests.simulation.raft.machine import Registers
from tests.simulation.raft.nemesis import Nemesis
from tests.simulation.raft.world import CHAOS_S, World

SETTLE_S = 4.0
DOWN_S = 1.0


class HistoryChecker(InvariantChecker):
    """Tracks each machine's history as a hash chain, with one link per applied entry."""

    def __init__(self, founders: Configuration) -> None:
        super().__init__(founders)
        self.chains: dict[str, list[int]] = {}
        self.cores: dict[str, Raft] = {}
        self.led: set[int] = set()
        self.chain_of: dict[Snapshot, list[int]] = {Snapshot(): [0]}
        self.alarms = 0

    def agree(self, one: str, other: str) -> bool:
        index = min(len(self.chains[one]), len(self.chains[other])) - 1
        return self.chains[one][index] == self.chains[other][index]

    def started(self, node: str, core: Raft) -> None:
        self.cores[node], self.chains[node] = core, list(self.chain_of[core.state.snapshot])

    def applying(self, node: str, core: Raft, machine: Registers, effect: Apply) -> list[Any]:
        chain, outcomes = self.chains[node], []
        for index, entry in enumerate(effect.entries, effect.first_index):
            chain.append(hash((chain[-1], entry.term, entry.data)))
            # A leader that has just been removed applies its last entries as a follower.
            if core.state.lineage.tenures[-1].instance == core.state.instance:
                self.led.add(chain[-1])
            check(chain[-1] in self.led, f"no mixture: {node} applies entry {index} to another history")
            outcomes.append(machine.apply(index, entry.data) if entry.kind == COMMAND else None)
        return outcomes

    def describing(self, node: str, snapshot: Snapshot, data: bytes) -> None:
        self.chain_of[snapshot] = self.chains[node][: snapshot.index + 1]

    def restored(self, node: str, snapshot: Snapshot, data: bytes) -> None:
        own, new = self.chains[node], self.chain_of[snapshot]
        check(new[len(own) - 1] == own[-1], f"copy kept: {node} installs a snapshot of another history")
        self.chains[node] = list(new)

    def reading(self, node: str, core: Raft) -> None:
        leader = self.cores.get(core.leader or "")
        if leader is not None and core.state.checked == (leader.term, leader.state.instance):
            check(self.agree(node, leader.state.id), f"reads: {node} serves another history than its leader's")

    def checked(self, node: str, diverged_from: str | None) -> None:
        self.alarms += diverged_from is not None

    def took_office(self, *_: Any) -> None:
        """Raft's own invariants do not hold here."""

    persisting = leader_commits = leasing = sending = took_office


class TolerantClient(Client):
    def _finish(self, sequence: int, answer: Any) -> None:
        del self.outstanding[sequence]  # its session may have been rolled back, which does not matter here
        self.done += 1


class TolerantHost(Host):
    def _step(self, source: str, message: Message) -> None:
        with contextlib.suppress(ProtocolViolation):  # as in production, where it is logged
            super()._step(source, message)


class RollbackNemesis(Nemesis):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._images: dict[str, Callable[[], None]] = {}
        self._acts += [self.add_learners, self.take_images, self.roll_back]
        self._weights += [8, 4, 4]

    def lose_log(self) -> None:
        """A rollback takes its place."""

    def add_learners(self) -> None:
        host = self._leader()
        if host is not None and not host.is_paused:
            if len(self.world.hosts) < 4:
                self.world.add_host()
            voters = host.core.configuration.voters
            learners = self.world.hosts.keys() - set(voters)
            host.ask(lambda: host.core.change_configuration(voters, learners), [ProposalBatch([b""], None)])

    def take_images(self) -> None:
        for host in self._some_voters():
            self._images[host.name] = host.disk.take_image()

    def roll_back(self) -> None:
        for host in self._some_voters():
            if host.name in self._images:
                if host.is_up:
                    host.crash()
                self._images[host.name]()
                self.world.clock.call_later(self.rng.uniform(0.001, DOWN_S), host.restart)

    def _some_voters(self) -> Iterable[Host]:
        hosts = self.world.hosts.values()
        return [host for host in hosts if host.name in host.core.configuration.deciders and self.rng.random() < 0.7]


class RollbackWorld(World):
    client_type, host_type, checker_type, nemesis_type = TolerantClient, TolerantHost, HistoryChecker, RollbackNemesis
    mixes_releases = False
    truth: HistoryChecker

    def run(self) -> RollbackWorld:
        self.clock.run_until(CHAOS_S)
        self.nemesis.end()
        self.clock.run_until(self.clock.now + SETTLE_S / 4)  # the new logs grow past the old ones
        for client in self.clients:
            client.is_stopped = True
        self.clock.run_until(self.clock.now + SETTLE_S)
        for leader in self.hosts.values():
            if leader.core.role is Role.LEADER:
                for name in leader.core.configuration.members:
                    is_told = self.hosts[name].core.state.diverged_from is not None
                    check(is_told or self.truth.agree(name, leader.name), f"no silence: {name} has another history")
        return self
