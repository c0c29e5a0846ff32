"""One simulated Raft node: the production core with a simulated disk, state machine and driver."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from consensus.errors import Refused
from consensus.raft import Raft, Snapshot, Stored
from consensus.raft.effects import (
    Accepted,
    Apply,
    Effect,
    HistoryChecked,
    LoadChunk,
    Persist,
    ReadFailed,
    ReadReady,
    Restore,
    Role,
    RoleChanged,
    Send,
    StoreChunk,
)
from consensus.raft.messages import Message
from meshnode.state.replication.messages import LOST, UNKNOWN
from meshnode.state.replication.proposal_batches import PendingProposals, ProposalBatch
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.invariants import check
from tests.simulation.raft.machine import Registers

if TYPE_CHECKING:
    from tests.simulation.raft.world import World

Reply = Callable[[str, Any], None]
"""Called with "done" and an outcome, or with "retry" and the node to contact (or None), or with "unknown"."""


class ReplyCallback:
    """Reports a command's outcome to its client."""

    def __init__(self, host: Host, reply: Reply) -> None:
        self._host = host
        self._reply = reply

    def done(self) -> bool:
        return False

    def set_result(self, outcomes: list[Any]) -> None:
        (outcome,) = outcomes
        if outcome == LOST:
            self._reply("retry", None)
        elif outcome == UNKNOWN:
            self._reply("unknown", None)
        else:
            self._reply("done", outcome)

    def set_exception(self, _: Exception) -> None:
        self._reply("retry", self._host.core.leader)


class Host:
    def __init__(self, world: World, name: str, stored: Stored) -> None:
        self.world = world
        self.name = name
        self.rng = random.Random(world.rng.getrandbits(64))
        self.epoch = 0  # counts starts; what was scheduled before the last one is void
        self.disk = Disk(self.rng, name, stored, self._at)
        self.is_up = False
        self.is_paused = False
        self.ticker = 0
        self.tick_s = world.tick_s
        self.rests = world.rng.random() < 0.5  # as our driver does; others may tick every tick
        self.spreads = self.rng.random() < 0.5  # as our driver does; others leave it to the ticks
        self.start()

    # -- lifecycle ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.epoch += 1
        self.is_up, self.is_paused = True, False
        stored = self.disk.start()
        instance = self.world.new_instance()
        self.core = Raft(self.name, self.world.settings, random.Random(self.rng.getrandbits(64)), stored, instance)
        self.world.truth.started(self.name, self.core)
        self.machine = Registers()
        if self.disk.data:
            self.machine.restore(self.disk.data)
        self.batches = PendingProposals()
        self.waiting: list[ProposalBatch] = []
        self.accepting: list[ProposalBatch] = []
        self.readers: dict[int, tuple[str, Reply]] = {}
        self.next_reader = 0
        self.is_snapshotting = False
        self.is_spreading = False
        self.inbox: list[Callable[[], None]] = []
        self.ticked_at = self.world.clock.now
        self._next_tick(1)

    def crash(self) -> None:
        self.world.note(self.name, "crash")
        self.is_up = False
        self.epoch += 1
        self.disk.crash()
        self.world.lose_links(self.name)

    def lose_link(self, other: str) -> None:
        """Report a lost link to the core; the peer may still be alive."""
        self.do(lambda: self._lose_link(other))

    def _lose_link(self, other: str) -> None:
        epoch = self.epoch
        self._pass_time()
        if self.epoch == epoch:
            self.run(lambda: self.core.lost(other))
            self._next_tick(1)

    def restart(self) -> None:
        if not self.is_up:
            self.world.note(self.name, "restart")
            self.start()

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        """Resume the node, advancing its clock before it processes queued events."""
        if self.is_up and self.is_paused:
            self.is_paused = False
            self._pass_time()
            inbox, self.inbox = self.inbox, []
            for job in inbox:
                if self.is_up:
                    job()

    def jump(self, ticks: int) -> None:
        """The clock jumps forward, though no time went by."""
        if self.is_up and not self.is_paused:
            self.run(lambda: self.core.tick(ticks))

    # -- steps ----------------------------------------------------------------------------------------------------

    def receive(self, source: str, message: Message) -> None:
        self.do(lambda: self._step(source, message))

    def _step(self, source: str, message: Message) -> None:
        epoch = self.epoch
        self._pass_time()
        if self.epoch == epoch:  # a tick may have crashed it
            self.run(lambda: self.core.step(source, message))

    def run(self, step: Callable[[], list[Effect]]) -> None:
        before = self.core.commit_index
        try:
            effects = step()
        finally:
            self.world.truth.stepped(self.name, self.core, before)
        for effect in effects:
            if self.world.is_crash_due():
                self.crash()
                return
            self._perform(effect)
        if self.spreads and self.core.is_holding and not self.is_spreading:
            self.is_spreading = True
            self._at(self.rng.uniform(0.0005, 0.03), self._spread)

    def _spread(self) -> None:
        self.is_spreading = False
        self.run(lambda: self.core.spread())

    def do(self, job: Callable[[], None]) -> None:
        if self.is_paused:
            self.inbox.append(job)
        elif self.is_up:
            job()

    def _at(self, delay: float, job: Callable[[], None]) -> None:
        epoch = self.epoch
        self.world.clock.call_later(delay, lambda: self.do(job) if self.epoch == epoch else None)

    def _next_tick(self, ticks: int) -> None:
        self.ticker += 1
        number = self.ticker
        self._at(self.tick_s * ticks, lambda: self._tick() if self.ticker == number else None)

    def _tick(self) -> None:
        self._next_tick(1)
        self._pass_time()
        if self.rests and self.is_up and (ticks := self.core.rest()) > 1:
            self._next_tick(ticks)

    def _pass_time(self) -> None:
        elapsed = int((self.world.clock.now - self.ticked_at) / self.tick_s + 1e-6)
        if elapsed:
            self.ticked_at += elapsed * self.tick_s
            self.run(lambda: self.core.tick(elapsed))
            if self.world.lease_reads and self.core.holds_lease():
                self.world.truth.leasing(self.name, self.core)

    # -- effects --------------------------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        world = self.world
        match effect:
            case Send():
                world.truth.sending(self.disk, effect)
                world.send(self.name, effect.to, effect.message)
            case Persist():
                world.truth.persisting(self.core, effect)
                epoch = self.epoch
                self.disk.order.persist(effect, lambda error: self._persisted(epoch, effect.number, error))
            case Apply():
                self._apply(effect)
            case Accepted():
                accepting, self.accepting = self.accepting, []
                self.batches.accepted(effect, accepting)
            case HistoryChecked():
                world.truth.checked(self.name, effect.diverged_from)
            case ReadReady():
                world.truth.reading(self.name, self.core)
                for reader in effect.ids:
                    key, reply = self.readers.pop(reader)
                    reply("done", self.machine.values.get(key))
            case ReadFailed():
                for reader in effect.ids:
                    self.readers.pop(reader)[1]("retry", None)
            case RoleChanged():
                self._next_tick(1)
                if effect.role is Role.LEADER:
                    world.truth.took_office(self.name, self.core)
                    world.nemesis.took_office(self)
                    world.note(self.name, f"leads {effect.term}")
            case LoadChunk():
                self._at(0.0005, lambda: self._load(effect))
            case StoreChunk():
                self.disk.order.store_chunk(effect)
            case Restore():
                check(self.disk.snapshot == effect.snapshot, "the snapshot that was adopted is the newest")
                self.machine = Registers()
                self.machine.restore(self.disk.data)
                world.truth.restored(self.name, effect.snapshot, self.machine.dump())
                self.batches.restored(effect.snapshot)

    def _persisted(self, epoch: int, number: int, error: Exception | None) -> None:
        if error is not None:
            raise error
        if self.epoch == epoch:  # an earlier callback of this write may have crashed it
            self.run(lambda: self.core.persisted(number))

    def _apply(self, effect: Apply) -> None:
        check(effect.first_index == self.core.state.applied_index - len(effect.entries) + 1, "applied in order, once")
        if self.core.role is Role.LEADER:
            newest = effect.first_index + len(effect.entries) - 1
            disks = (host.disk for host in self.world.hosts.values())
            self.world.truth.leader_commits(newest, effect.entries[-1].term, disks)
        self.batches.applied(effect, self.world.truth.applying(self.name, self.core, self.machine, effect))
        newest = effect.first_index + len(effect.entries) - 1
        if newest - self.core.state.snapshot.index >= self.world.snapshot_every and not self.is_snapshotting:
            self.take_snapshot()

    def take_snapshot(self) -> None:
        snapshot, data = self.core.snapshot(), self.machine.dump()
        state = self.core.state
        if self.is_snapshotting or snapshot.index <= state.snapshot.index or state.restoring is not None:
            return
        self.world.truth.describing(self.name, snapshot, data)
        self.is_snapshotting = True
        self.disk.save(snapshot, data, lambda _: self._saved(snapshot))

    def _saved(self, snapshot: Snapshot) -> None:
        self.is_snapshotting = False
        self.run(lambda: self.core.compacted(snapshot))

    def hang_disk(self) -> None:
        self.disk.is_hung = True

    def heal_disk(self) -> None:
        if self.is_up:
            self.disk.heal()

    def _load(self, request: LoadChunk) -> None:
        if self.disk.snapshot != request.snapshot:
            self.run(lambda: self.core.chunk_loaded(request, None, done=False))
            return
        data, end = self.disk.data, request.offset + request.length
        self.run(lambda: self.core.chunk_loaded(request, data[request.offset : end], done=end >= len(data)))

    # -- clients --------------------------------------------------------------------------------------------------

    def propose(self, command: bytes, reply: Reply) -> None:
        """Commands that come close together are proposed together."""
        self.waiting.append(ProposalBatch([command], ReplyCallback(self, reply)))
        if len(self.waiting) == 1:
            self._at(0.0005, self._propose_waiting)

    def _propose_waiting(self) -> None:
        batches, self.waiting = self.waiting, []
        self.ask(lambda: self.core.propose([entry for batch in batches for entry in batch.entries]), batches)

    def ask(self, step: Callable[[], list[Effect]], batches: list[ProposalBatch]) -> None:
        """Run a step whose `Accepted` effect `batches` await; fail them if the step is rejected."""
        self.accepting = batches
        try:
            self.run(step)
        except Refused as error:
            self.accepting = []
            for batch in batches:
                batch.refuse(error)

    def read(self, key: str, reply: Reply) -> None:
        if self.world.lease_reads and self.core.holds_lease():
            self.world.lease_reads_served += 1
            self.world.truth.leasing(self.name, self.core)
            reply("done", self.machine.values.get(key))
            return
        self.next_reader += 1
        reader = self.next_reader
        self.readers[reader] = (key, reply)
        try:
            self.run(lambda: self.core.read([reader]))
        except Refused:
            del self.readers[reader]
            reply("retry", None)
