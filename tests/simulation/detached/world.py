"""Runs the production ownership, placement and copy code through crashes, partitions, pauses and failing disks.

The network, stores and engine are models. So is Raft, which has its own simulation: here it is one log whose commands
can be delayed or committed unbeknown to the proposer, and whose replicas lag.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from consensus.machines.formats import NEWEST
from consensus.machines.ledger import Ledger
from consensus.machines.runs import Command, ControlRun, Copy, CreateRun, RunRecord, RunRecords, RunSpec
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.detached.ownership import RunOwnership
from meshnode.detached.placement import Placement
from meshnode.detached.redundancy import Redundancy
from meshnode.detached.run_kind import RunKind
from meshnode.errors import InvalidInput, MeshError, MeshTimeout, NoLeader, OutcomeUnknown, StorageError
from meshnode.jobs.api import job_kind
from meshnode.mesh import Member
from meshnode.storage.copies import Delta, Part, StoreInfo
from meshnode.storage.runs import Finished
from tests.simulation.replication.loop import VirtualLoop, run

RUN = "run"
ROWS = 40
INPUTS = Part(1, b"inputs")


@dataclass
class Disk:
    id: str
    fence: int | None = None
    has_inputs: bool = False
    rows: dict[int, Finished] = field(default_factory=dict)
    is_full: bool = False

    def accepts(self, fence: int, delta: Delta) -> bool:
        return delta.creates if self.fence is None else self.fence <= fence


class Node:
    """One process, which serves as the mesh, the replicated state and the store of its `RunOwnership`."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name, self.disk = world, name, world.disks[name]
        self.me = world.members[name, "alive"]
        self.info = StoreInfo(self.disk.id)
        self.state = self
        self.machine = SimpleNamespace(runs=RunRecords(), ledger=Ledger(), format=NEWEST, index=0)
        self.handlers: dict[type, Any] = {}
        self.heard = dict.fromkeys(world.disks, world.loop.time())
        self.applied = 0
        self.paused_until = 0.0
        self.is_dead = False
        self.is_leaving, placement = False, Placement(self)
        kind = job_kind(self.execute) if world.kind == "job" else RunKind(name=world.kind, execute=self.execute)
        self.ownership = RunOwnership(self, self, placement, self.execute, lambda _: kind)
        self.redundancy = Redundancy(self, self, placement, self.ownership, str)
        loops = self.ownership.watch_records, self.redundancy.maintain, self.redundancy.census.maintain
        self.tasks = [world.spawn(loop()) for loop in loops]

    def crash(self) -> None:
        self.is_dead = True
        for task in self.tasks:
            task.cancel()
        self.world.spawn(self.ownership.close())

    async def step(self) -> None:
        """Let time pass. Every effect is preceded by a step, at which the process can be paused or dead."""
        await asyncio.sleep(self.world.rng.uniform(0.001, 0.05))
        if (left := self.paused_until - self.world.loop.time()) > 0:
            await asyncio.sleep(left)
        if self.is_dead:
            raise asyncio.CancelledError

    # Mesh.

    def members(self) -> list[Member]:
        since = self.world.loop.time() - self.world.detection_s
        return [self.world.members[name, "alive" if at > since else "dead"] for name, at in self.heard.items()]

    def serve(self, kind: type, handler: Any) -> None:
        self.handlers[kind] = handler

    async def request(self, peer: str, message: Any, *, timeout_s: float) -> Any:
        async def deliver() -> Any:
            await self.world.delay()
            target = self.world.nodes[peer]
            if not self.world.is_linked(self, target):
                raise asyncio.CancelledError
            await target.step()
            return await target.handlers[type(message)](message, None)

        await self.step()
        deadline = self.world.loop.time() + timeout_s
        call = self.world.spawn(deliver())
        await asyncio.wait([call], timeout=timeout_s)
        if not call.done() or call.cancelled() or not self.world.is_linked(self.world.nodes[peer], self):
            await asyncio.sleep(deadline - self.world.loop.time())
            raise MeshTimeout(peer)
        return call.result()

    # Replicated state.

    async def propose(self, command: Command) -> RunRecord:
        async def commit() -> Any:
            await self.world.delay()
            return self.world.commit(command)

        await self.require_quorum()
        committed = self.world.spawn(commit())
        await asyncio.wait([committed], timeout=10)
        await self.step()
        if not committed.done() or not self.world.has_quorum(self):
            raise OutcomeUnknown("no response")
        if not isinstance(committed.result(), RunRecord):
            raise InvalidInput(committed.result().message)
        return committed.result()

    async def barrier(self, _consistency: str, _timeout_s: float = 0) -> None:
        await self.require_quorum()
        self.catch_up()

    async def require_quorum(self) -> None:
        await self.step()
        if not self.world.has_quorum(self):
            await asyncio.sleep(3)
            raise NoLeader("no quorum")

    def catch_up(self) -> None:
        for command in self.world.log[self.applied :]:
            self.machine.runs.apply(command)
        self.applied = len(self.world.log)

    # Store.

    async def identify(self) -> StoreInfo:
        return self.info

    async def describe(self) -> StoreInfo:
        return StoreInfo(self.disk.id, is_leaving=self.is_leaving)

    async def reclaim(self, *, is_idle: bool) -> None:
        pass

    async def has_pruned(self) -> bool:
        return False

    async def may_have_copies(self) -> bool:
        return True

    async def fences(self) -> dict[str, int]:
        return {} if self.disk.fence is None else {RUN: self.disk.fence}

    async def write(self, _run: str, fence: int, delta: Delta) -> None:
        await self.step()
        if self.disk.is_full or not self.disk.accepts(fence, delta):
            raise StorageError("rejected")
        self.disk.fence = fence
        self.disk.has_inputs |= bool(delta.parts)
        self.disk.rows.update({row.index: row for row in delta.rows})
        self.world.check()

    async def read(self, _run: str, section: str, after: int = -1, _max_parts: int = 1) -> Delta:
        await self.step()
        if self.disk.fence is None:
            raise StorageError("no copy")
        if section == "rows":
            return Delta(rows=[row for index, row in sorted(self.disk.rows.items()) if index > after][:10])
        return Delta(parts=[INPUTS] if section == "parts" and after < 0 and self.disk.has_inputs else [])

    async def reused_rows(self, _run: str) -> int:
        await self.step()
        return 0

    async def discard(self, _run: str, fence: int) -> None:
        await self.step()
        if self.disk.fence is not None and self.disk.fence <= fence:
            self.disk.fence, self.disk.has_inputs, self.disk.rows = None, False, {}
            self.world.check()

    # Engine.

    async def execute(self, record: RunRecord, writer: CopyWriter, _progress: LiveProgress) -> None:
        """Produce the missing rows. They differ by epoch, as a model's answers would."""
        world = self.world
        world.started.append(world.loop.time())
        for index in [index for index in range(ROWS) if index not in self.disk.rows]:
            await asyncio.sleep(world.rng.uniform(0, world.row_s))
            if world.kind == "job":
                await writer.confirm()
                if record.epoch < world.spending_epoch:
                    world.violations.append(f"epoch {record.epoch} spends after epoch {world.spending_epoch}")
                world.spending_epoch = max(world.spending_epoch, record.epoch)
            row = Finished(index, b"", float(record.epoch), False, b"")
            is_stale = record.epoch < world.writing_epoch
            await writer.write(Delta(rows=[row]))
            if is_stale or index in world.acknowledged:
                world.violations.append(f"row {index} of epoch {record.epoch} is stale or counted twice")
            world.writing_epoch = max(world.writing_epoch, record.epoch)
            world.acknowledged[index] = row
            world.check()
            if not world.is_calm and world.moves.random() < 0.05:  # as a job does when its host has no room
                to = world.moves.choice([name for name in world.disks if name != self.name])
                with suppress(MeshError):
                    await writer.hand_over(Copy(world.disks[to].id, to))
                writer.check()


class World:
    def __init__(self, seed: int, kind: str = "evaluation") -> None:
        self.kind, self.spending_epoch, self.has_leader = kind, 0, True
        self.rng = rng = random.Random(seed)
        self.moves = random.Random(f"moves {seed}")
        self.loop = VirtualLoop()
        names = "abcde"[: rng.choice((3, 4, 5))]
        self.disks = {name: Disk(name) for name in names}
        for name in rng.choice(("", "", "c", names)):  # nodes on one host, or with a database server
            self.disks[name] = self.disks["a"]
        kinds = random.Random(f"workers {seed}")
        self.workers = set(kinds.sample(names, kinds.choice((0, 0, 1, 2, len(names) - 1))))
        self.members = {
            (name, state): Member(
                name=name,
                node_id=name,
                state=state,
                address=f"{name}:1",
                format=NEWEST,
                accepts_apps=True,
                voter="never" if name in self.workers else "auto",
            )
            for name in names
            for state in ("alive", "dead")
        }
        self.detection_s, self.row_s = rng.choice((2, 6)), rng.choice((0.5, 2))
        self.nodes: dict[str, Node] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.records = RunRecords()
        self.log: list[Command] = []
        self.acknowledged: dict[int, Finished] = {}
        self.started: list[float] = []
        self.writing_epoch = 0
        self.violations: list[str] = []
        self.is_calm = True

    @property
    def record(self) -> RunRecord:
        return self.records.get(RUN)

    def spawn(self, work: Any) -> asyncio.Task[Any]:
        task = self.loop.create_task(work)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return task

    async def delay(self) -> None:
        if not self.is_calm and self.rng.random() < 0.03:
            await asyncio.sleep(self.rng.uniform(0, 20))

    def is_linked(self, source: Node, target: Node) -> bool:
        return not target.is_dead and (source is target or (source.name, target.name) not in self.cuts)

    def peers(self, node: Node) -> list[Node]:
        awake = (one for one in self.nodes.values() if one.paused_until <= self.loop.time())
        return [one for one in awake if self.is_linked(node, one) and self.is_linked(one, node)]

    def has_quorum(self, node: Node) -> bool:
        return self.has_leader and 2 * len(self.peers(node)) > len(self.nodes)

    def commit(self, command: Command) -> Any:
        self.log.append(command)
        result = self.records.apply(command)
        self.check()
        return result

    def check(self) -> None:
        for copy in self.record.copies:
            disk = self.disks[copy.node]
            if not disk.has_inputs or not self.acknowledged.items() <= disk.rows.items():
                self.violations.append(f"the listed copy on {copy.node} lacks acknowledged data")

    async def gossip(self) -> None:
        while True:
            for node in self.nodes.values():
                if node.paused_until <= self.loop.time():
                    node.heard.update({one.name: self.loop.time() for one in self.peers(node)})
                    if self.has_quorum(node):
                        node.catch_up()
            await asyncio.sleep(1)

    async def start(self) -> None:
        copies = {self.disks[name].id: Copy(self.disks[name].id, name) for name in "ab"}
        for name in "ab":
            self.disks[name].fence, self.disks[name].has_inputs = 0, True
        self.commit(CreateRun(RUN, RunSpec(self.kind, "qa", "exact", ROWS), tuple(copies.values())))
        self.nodes = {name: Node(self, name) for name in self.disks}
        self.spawn(self.gossip())

    async def fault(self, kind: str, name: str, seconds: float) -> None:
        cuts, crashed = set(), []
        if kind == "server":  # the only voter
            self.has_leader, kind = False, "crash"
        if kind in ("crash", "blackout"):
            crashed = [one for one in self.nodes.values() if not one.is_dead and (kind != "crash" or one.name == name)]
        elif kind == "pause":
            self.nodes[name].paused_until = self.loop.time() + seconds
        elif kind in ("isolate", "links"):
            pairs = [pair for other in self.nodes for pair in ((name, other), (other, name))]
            cuts = {pair for pair in pairs if kind == "isolate" or self.rng.random() < 0.3}
        elif kind == "disk":
            self.disks[name].is_full = True
        else:
            self.commit(ControlRun(RUN, "pause"))
        self.cuts |= cuts
        for node in crashed:
            node.crash()
        await asyncio.sleep(seconds)
        self.cuts, self.has_leader = self.cuts - cuts, True
        self.disks[name].is_full = False
        self.nodes.update({node.name: Node(self, node.name) for node in crashed})
        self.commit(ControlRun(RUN, "resume"))

    async def chaos(self) -> None:
        await self.start()
        self.is_calm, rng, faults = False, self.rng, []
        more = ("server",) * 3 if self.kind == "job" else ()
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0, 12))
            kind = rng.choice(("crash", "pause", "isolate", "links") * 2 + ("blackout", "disk", "user") + more)
            name = rng.choice((self.record.owner, self.record.copies[-1].node, rng.choice(list(self.nodes))))
            faults.append(self.spawn(self.fault(kind, name, rng.choice((0.2, 4, 9, 25)))))
        await asyncio.gather(*faults)
        self.is_calm, deadline = True, self.loop.time() + 200
        while not self.violations and not self.is_settled():
            assert self.loop.time() < deadline, f"the healed mesh did not finish the run: {self.record}"
            await asyncio.sleep(1)
        assert not self.violations, self.violations[0]
        await self.retire_holders()

    async def retire_holders(self) -> None:
        """Have all holders of a settled run try to leave at about the same time, over slow links."""

        async def leave(node: Node) -> str | None:
            await asyncio.sleep(self.rng.uniform(0, 2))
            with suppress(MeshError):
                await node.redundancy.hand_over(force=False)
                return node.name
            return None

        self.is_calm = False
        left = await asyncio.gather(*(leave(self.nodes[copy.node]) for copy in self.record.copies))
        assert not self.violations, self.violations[0]
        staying = [disk for name, disk in self.disks.items() if name not in left]
        assert any(self.record.has_copy_in(disk.id) for disk in staying), "the remaining mesh lacks acknowledged data"

    def is_settled(self) -> bool:
        """Whether the run is done, with identical complete copies, one of them on a server, and no others."""
        stores = {disk.id: disk for disk in self.disks.values()}
        held = [disk for disk in stores.values() if disk.fence is not None]
        return (
            self.record.status == "done"
            and any(self.record.has_copy_in(disk.id) for name, disk in self.disks.items() if name not in self.workers)
            and len(held) == len(self.record.copies) == min(2, len(stores))
            and all(len(disk.rows) == ROWS and disk.rows == held[0].rows for disk in held)
        )


def simulate(seed: int, kind: str = "evaluation") -> None:
    world = World(seed, kind)
    run(world.loop, world.chaos())
