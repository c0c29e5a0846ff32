"""Runs the production replication service and variables API on a simulated mesh and disk."""

from __future__ import annotations

import asyncio
import inspect
import math
import random
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from consensus.machines.formats import NEWEST
from consensus.raft import Snapshot, Stored
from consensus.raft.effects import LoadChunk, Persist, Restore, StoreChunk
from consensus.raft.messages import HardState
from meshnode.errors import MeshTimeout, Unreachable
from meshnode.mesh import Caller, Member, MemberChange, MemberState
from meshnode.state.replication.messages import RAFT, REACHED, SUBMIT, SUBMITTED
from meshnode.state.replication.service import Replication
from meshnode.state.variables import Variables
from meshnode.state.wal.repair import new_log_epoch
from tests.simulation.raft.disk import Disk

DEAD_S = 3.0  # failure detection delay
LINK_TIMEOUT_S = 6.0  # until TCP gives up on a silent host
VOTERS = 3


class SimulatedStore:
    """`replication.store.Store` on a simulated disk; after a crash it does nothing any more."""

    def __init__(self, disk: Disk, stored: Stored, commit_hint: tuple[int, int] | None) -> None:
        self.commit_hint = commit_hint
        self.stored = stored
        self._disk = disk
        self.is_gone = False

    async def save_commit_hint(self, hint: tuple[int, int] | None) -> None:
        if not self.is_gone:
            self.commit_hint = hint

    def write(self, persist: Persist, callback: Callable[[Exception | None], None], /) -> None:
        if not self.is_gone:
            self._disk.order.persist(persist, callback)

    def expedite(self) -> None:
        pass

    def store_chunk(self, chunk: StoreChunk) -> None:
        if not self.is_gone:
            self._disk.order.store_chunk(chunk)

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        await asyncio.sleep(0.001)
        if self._disk.snapshot.index != request.snapshot.index:
            return None, False
        end = request.offset + request.length
        return self._disk.data[request.offset : end], end >= len(self._disk.data)

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        saved = asyncio.get_running_loop().create_future()
        if not self.is_gone:
            self._disk.save(snapshot, b"".join(chunks), lambda _: saved.done() or saved.set_result(None))
        await saved

    def restore(self, effect: Restore) -> Iterable[bytes]:
        assert self._disk.snapshot.index == effect.snapshot.index
        return [self._disk.data]

    def statistics(self) -> dict[str, Any]:
        return {}

    async def close(self) -> None:
        pass


class Node:
    """One node process, from start to crash. Implements `meshnode.mesh.Mesh` for its service."""

    def __init__(self, nodes: Nodes, name: str, incarnation: int) -> None:
        self._nodes = nodes
        self.name = name
        self.me = nodes.homes[name].member("alive", incarnation)
        self._seen: dict[str, Member] = {}
        self._gone_since: dict[str, float] = {}
        self._watchers: list[asyncio.Queue[MemberChange]] = []
        self._responders: dict[type, Callable[[Any, Caller], Any]] = {}
        self.failures: list[Exception] = []
        self.state = Replication(
            self,  # type: ignore[arg-type]  # as much of a mesh as it needs
            send=self._send,
            is_linked=lambda peer: peer in nodes.silent or nodes.reach(self, peer) is not None,
            fail=self.failures.append,
            data_dir=Path(name),
            voters=VOTERS,
        )
        self.state.serve()
        self.variables = Variables(self.state, {}, name)

    def members(self) -> list[Member]:
        return list(self._seen.values())

    def refresh_members(self) -> None:
        """Update the membership view as gossip would."""
        now = asyncio.get_running_loop().time()
        for name, host in self._nodes.homes.items():
            if not host.incarnation:
                continue
            before = self._seen.get(name)
            if self._nodes.reach(self, name) is not None or {self.name, name} in self._nodes.cut_links:
                self._gone_since.pop(name, None)
                after = host.member("alive", host.incarnation)
            elif name in self._nodes.forgotten:
                self._seen.pop(name, None)
                continue
            elif host.has_left:
                after = host.member("left", host.incarnation)
            elif before is None or now - self._gone_since.setdefault(name, now) > DEAD_S:
                after = host.member("dead", host.incarnation if before is None else before.incarnation)
            else:
                continue
            if after != before:
                self._seen[name] = after
                for watcher in self._watchers:
                    watcher.put_nowait(MemberChange(after, before.state if before else None))

    async def watch(self) -> AsyncIterator[MemberChange]:
        changes: asyncio.Queue[MemberChange] = asyncio.Queue()
        self._watchers.append(changes)
        while True:
            yield await changes.get()

    def serve(self, kind: type, responder: Callable[[Any, Caller], Any]) -> None:
        self._responders[kind] = responder

    def _send(self, peer: str, command: str, raw: bytes) -> bool:
        return self._nodes.deliver(self, peer, lambda target: target.receive(self.name, command, raw), len(raw))

    def receive(self, source: str, command: str, raw: bytes) -> None:
        state = self.state
        take = {
            RAFT: state.receive,
            REACHED: state.receive_follower_position,
            SUBMIT: state.receive_submit,
            SUBMITTED: state.receive_answer,
        }
        take[command](source, raw)

    async def _ask(self, peer: str, message: Any, timeout_s: float) -> tuple[Node, Any]:
        await self._nodes.network_delay(message)
        target = self._nodes.reach(self, peer)
        if target is None:
            if peer in self._nodes.silent:
                await asyncio.sleep(LINK_TIMEOUT_S)
            raise Unreachable(f"{peer} is not reached")
        caller = Caller(self.name, asyncio.get_running_loop().time() + timeout_s)
        response = target._responders[type(message)](message, caller)
        return target, await response if inspect.isawaitable(response) else response

    async def _back_from(self, target: Node, response: Any, timeout_s: float) -> None:
        """Simulate response latency; time out if the link has been cut."""
        await self._nodes.network_delay(response)
        if self._nodes.reach(target, self.name) is not self:
            await asyncio.sleep(timeout_s)
            raise MeshTimeout(f"no answer from {target.name}")

    async def request(self, peer: str, message: Any, *, timeout_s: float = 30.0) -> Any:
        try:
            async with asyncio.timeout(timeout_s):
                target, response = await self._ask(peer, message, timeout_s)
                await self._back_from(target, response, timeout_s)
                return response
        except TimeoutError:
            raise MeshTimeout(f"no answer from {peer}") from None

    async def stream(self, peer: str, message: Any, *, timeout_s: float = 30.0) -> AsyncIterator[Any]:
        target, parts = await self._ask(peer, message, timeout_s)
        try:
            async for part in parts:
                await self._back_from(target, part, timeout_s)
                yield part
        finally:
            await parts.aclose()


class PersistentHost:
    """The parts of a node that survive a crash: its name and disk."""

    def __init__(self, rng: random.Random, name: str) -> None:
        self.name = name
        self.incarnation = 0
        self.has_left = False  # it announced its last stop
        self.node: Node | None = None
        self.store: SimulatedStore | None = None
        self.disk = Disk(rng, name, Stored(), self._later)
        self.traits: dict[str, Any] = {}  # fields of its `Member`

    def member(self, state: MemberState, incarnation: int) -> Member:
        name = self.name
        return Member(
            name=name, node_id=name, state=state, address=name, incarnation=incarnation, format=NEWEST, **self.traits
        )

    def _later(self, delay: float, job: Callable[[], None]) -> None:
        node = self.node
        asyncio.get_running_loop().call_later(delay, lambda: job() if self.node is node else None)

    async def open(self, founding: Callable[[], Stored] | None) -> SimulatedStore:
        stored = self.disk.start()
        if stored == Stored() and founding is None:
            stored = Stored(HardState(life=new_log_epoch()))
        elif stored == Stored() and founding is not None:
            stored = founding()
            written = asyncio.get_running_loop().create_future()
            persist = Persist(0, stored.hard_state, 1, stored.entries)
            self.disk.order.persist(persist, lambda _: written.set_result(None))
            await written
        self.store = SimulatedStore(self.disk, stored, self.store.commit_hint if self.store else None)
        return self.store


class Nodes:
    """The simulated nodes and their network. `cut` names the isolated nodes, and gossip omits `forgotten` ones."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.rng = rng
        self.cut: set[str] = set()
        self.silent: set[str] = set()  # cut off too, but the links to them seem to be up
        self.forgotten: set[str] = set()
        self.cut_links: set[frozenset[str]] = set()  # gossip gets around these
        self.homes = {name: PersistentHost(rng, name) for name in (f"n{number}" for number in range(1, count + 1))}
        self.delay_s = 0.0  # added to every message
        self.bytes_per_s = math.inf  # of each connection
        self.sent_bytes = 0  # in one-way messages
        self._arrivals: dict[tuple[str, str], float] = {}
        self._closing: set[asyncio.Task[None]] = set()

    @property
    def living(self) -> list[Node]:
        return [host.node for host in self.homes.values() if host.node is not None]

    async def start(self, name: str, *, founder: bool = False) -> Node:
        host = self.homes[name]
        host.incarnation, host.has_left = host.incarnation + 1, False
        host.node = node = Node(self, name, host.incarnation)
        node.refresh_members()
        await node.state.start("mesh", founder=founder)
        return node

    def crash(self, name: str, *, loses_log: bool = False) -> None:
        host = self.homes[name]
        node, host.node = host.node, None
        if host.store is not None:
            host.store.is_gone = True
        host.disk.crash()
        if loses_log:
            host.disk.forget()
        if node is not None:
            closing = asyncio.get_running_loop().create_task(node.state.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    def silence(self, name: str) -> None:
        """Drop all traffic of a host without closing its connections, as a power failure does."""
        self.cut.add(name)
        self.silent.add(name)

    async def close(self) -> None:
        """Stop all nodes."""
        for name in self.homes:
            self.crash(name)
        if self._closing:
            await asyncio.wait(self._closing)

    def reach(self, source: Node, target: str) -> Node | None:
        """The node of that name, if `source` lives and reaches it."""
        if self.homes[source.name].node is not source or (source.name != target and self.cut & {source.name, target}):
            return None
        return None if {source.name, target} in self.cut_links else self.homes[target].node

    async def network_delay(self, message: Any) -> None:
        size = len(msgspec.msgpack.encode(message)) if self.bytes_per_s < math.inf else 0
        await asyncio.sleep(self.delay_s + size / self.bytes_per_s + self.rng.uniform(0.0005, 0.002))

    def deliver(self, source: Node, target: str, arrive: Callable[[Node], None], size: int) -> bool:
        """Deliver a message in order; it is lost if either end crashes first."""
        loop, found = asyncio.get_running_loop(), self.reach(source, target)
        if found is None:
            return target in self.silent
        due = loop.time() + self.delay_s + self.rng.uniform(0.0005, 0.002)
        due = max(due, self._arrivals.get((source.name, target), 0.0) + 1e-6) + size / self.bytes_per_s
        self._arrivals[source.name, target] = due
        self.sent_bytes += size
        loop.call_at(due, lambda: arrive(found) if self.reach(source, target) is found else None)
        return True

    async def gossip(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for node in self.living:
                node.refresh_members()
