"""One simulated node: the production components, wired as in `meshnode.node.features.assembly`.

Membership, channels, replication, the model service and its leases are production code. Workers are stubs that take a
lease for one model request and sleep. No model server is called, and nothing is signed or encrypted.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial

import meshnode
from channels.channel_set import ChannelSet
from channels.router import Router
from channels.spec import CHANNELS
from consensus.machines.formats import NEWEST
from meshnode.cluster.membership.live_slots import LiveSlots
from meshnode.cluster.membership.messages import Record
from meshnode.cluster.membership.release_info import ReleaseInfo
from meshnode.cluster.membership.service import Membership
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.core.serialization import pack
from meshnode.errors import Overloaded, from_fault
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Caller, Member
from meshnode.models.limits.leases import Charge
from meshnode.models.routing.advertisements import EVENT
from meshnode.models.routing.advertiser import OfferGossip
from meshnode.models.service import Models
from meshnode.node.core.dispatch import Dispatch
from meshnode.node.core.facade import NodeMesh
from meshnode.node.core.member_directory import MemberDirectory
from meshnode.state.replication.messages import RAFT, REACHED, SUBMIT, SUBMITTED
from meshnode.state.replication.service import Replication
from tests.simulation.scale.loop import METER, Meter
from tests.simulation.scale.transport import (
    GossipSocket,
    Lan,
    MeteredReceiver,
    MeteredWire,
    OnDemandChannel,
)

MESH_ID = "5" * 32
PROGRAM = "qa"
VOTERS = 5
SLOTS = 8
TASK_S = 1.0  # mean
ACCOUNT = "model shared"
MODELS_PER_NODE = 4
PORT = 7700


def models_of(number: int) -> dict[str, dict[str, str]]:
    """Return a node's model settings: one model that all nodes offer, and others that it shares with a few."""
    names = ["shared", *(f"model-{number // 4}-{index}" for index in range(1, MODELS_PER_NODE))]
    return {name: {"base": "http://127.0.0.1:9/v1"} for name in names}


async def call_model(models: Models, seconds: float) -> None:
    """Do the bookkeeping of one request to the shared model, under its mesh-wide limits."""
    statistics, began = models.own["shared"].statistics, time.monotonic()
    await models.limits.rules([ACCOUNT])
    charge = Charge([ACCOUNT], tokens=500)
    await models.limits.enter(charge)
    statistics.began()
    try:
        await asyncio.sleep(seconds)
    finally:
        statistics.ended(began, succeeded=True)
        models.limits.leave(charge, tokens=400)


class Node:
    """One node process, from start to crash. Construct it in a task of its own, which `METER` then charges to it."""

    def __init__(self, lan: Lan, number: int, rng: random.Random, mesh_id: str | None) -> None:
        self.meter = Meter()
        METER.set(self.meter)
        self._rng = rng
        self.node_id = f"{random.Random(number).getrandbits(128):032x}"
        self.number = number
        self.host = f"10.0.{number // 250}.{number % 250 + 1}"
        self.address = f"{self.host}:{PORT}"
        self.failures: list[Exception] = []
        self.busy = 0  # running and queued tasks
        self._slots = asyncio.Semaphore(SLOTS)
        self.directory, self.dispatch = MemberDirectory(), Dispatch()
        self.mesh = NodeMesh(self.node_id, self.directory, self.dispatch)
        self._supervisor = Supervisor(lambda _, error: self.failures.append(error))
        self._registered: set[str] = set()
        self._channels = self._open_channels(lan)
        self._socket = GossipSocket(lan.datagrams, self.address, self.meter)
        self.membership = self._membership(mesh_id)
        self.slots = LiveSlots(self.mesh, self.membership)
        self.replication = self._replication()
        self.config = meshnode.Config(models=models_of(number))
        self.models = self._models()
        self.mesh.serve(RunTask, self._run_task)

    def _open_channels(self, lan: Lan) -> ChannelSet:
        routers, epoch = {}, self._rng.getrandbits(62) + 1
        for spec in CHANNELS:
            address = f"tcp://{self.host}:{PORT + spec.port_offset}"
            wire = MeteredWire(lan.links, self.node_id, spec.name, address, self.meter)
            handle, left = self.dispatch.handle, self.dispatch.left
            router = Router(self.node_id, spec, wire, handle, epoch=epoch, make_error=from_fault, left=left)
            wire.receiver = MeteredReceiver(wire, router)
            routers[spec.name] = OnDemandChannel(router, self._register)
        channels = ChannelSet(self.node_id, routers)
        self.dispatch.attach(channels)
        return channels

    def _register(self, peer: str) -> None:
        member = None if peer in self._registered or peer == self.node_id else self.directory.get(peer)
        if member is not None and member.state in ("alive", "suspect"):
            self._registered.add(peer)
            self._channels.set_peer(peer, member.channels)

    def _forget(self, member: Member) -> None:
        self._registered.discard(member.node_id)
        self._channels.drop_peer(member.node_id)

    def _membership(self, mesh_id: str | None) -> Membership:
        started, key = time.time_ns() // 1000, bytes(32)
        info = ReleaseInfo(meshnode.__version__, NEWEST, slots=SLOTS, voter="auto", diskless=True)
        record = Record(
            self.node_id,
            f"node-{self.number}",
            started,
            self.address,
            started,
            channels=self._channels.addresses,
            tags=info.add_to({}),
            programs=(PROGRAM,),
            key=key,
            identity=key,
            admission=key,
            signature=2 * key,
        )
        membership = Membership(
            record,
            self._socket,
            request=self.dispatch.request,
            introduce=lambda _: None,  # see `OnDemandChannel`
            forget=self._forget,
            changed=self.mesh.apply,
            forgotten=self.directory.forget,
            fail=self.failures.append,
            mesh_id=mesh_id,
            rng=self._rng,
        )
        for kind, responder in membership.responders().items():
            self.dispatch.serve(kind, responder)
        self.dispatch.on_left(membership.probe_on_hint)
        return membership

    def _replication(self) -> Replication:
        channel = self._channels["coordination"]
        replication = Replication(
            self.mesh,
            send=channel.tell,
            is_linked=channel.is_linked,
            fail=self.failures.append,
            data_dir=None,
            voters=VOTERS,
        )
        self.mesh.attach(replication)
        self.dispatch.serve_raw(RAFT, replication.receive)
        self.dispatch.serve_raw(REACHED, replication.receive_follower_position)
        self.dispatch.serve_raw(SUBMIT, replication.receive_submit)
        self.dispatch.serve_raw(SUBMITTED, replication.receive_answer)
        self.dispatch.on_left(replication.lost)
        replication.serve()
        return replication

    def _models(self) -> Models:
        membership = self.membership
        gossip = OfferGossip(
            partial(membership.events.send, EVENT),
            membership.set_offers_digest,
            lambda: membership.statistics()["queued_events"],
        )
        models = Models(self.mesh, self.node_id, self.config, gossip=gossip)
        membership.events.on_event(EVENT, models.peer_offers.on_advertisement)
        return models

    async def do(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run something as this node."""

        async def charged() -> None:
            METER.set(self.meter)
            await work()

        await asyncio.create_task(charged())

    async def open(self) -> None:
        await self.models.reload()
        self.models.advertiser.open()
        self.membership._swim._view.me.load = (self.membership.me.started, SLOTS, 0)  # saves a report per node
        await self.membership.start()

    async def serve(self, *, founder: bool = False) -> None:
        """Start the services that follow a join."""
        await self.replication.start(MESH_ID, founder=founder)
        self._supervisor.start("track peers' models", self.models.track_peers)
        self._supervisor.start("repair peers' models", self.models.peer_offers.repair)
        self._supervisor.start("own models", self.models.run_advertiser)

    async def _run_task(self, _task: RunTask, _caller: Caller) -> TaskReply:
        if METER.get() is not self.meter:
            self.failures.append(AssertionError("a task is charged to another node"))
        if self.busy >= 2 * SLOTS or self.models.advertiser.is_leaving:
            raise Overloaded("no free slot", retry_after_s=0.1)
        in_line = max(0, self.busy - SLOTS + 1)
        self._set_busy(self.busy + 1)
        try:
            async with self._slots:
                await call_model(self.models, seconds := self._rng.uniform(0.5, 1.5) * TASK_S)
        finally:
            self._set_busy(self.busy - 1)
        return TaskReply(pack({"answer": "yes"}), 1.0, seconds=seconds, in_line=in_line)

    def _set_busy(self, busy: int) -> None:
        self.busy = busy
        self.slots.set_load(0 if self.models.advertiser.is_leaving else SLOTS, min(SLOTS, busy))

    async def withdraw(self, model: str) -> None:
        """Remove a model from the configuration, and reload it."""
        del self.config.models[model]
        await self.models.reload()

    async def leave(self) -> None:
        """Drain and leave, in the order of `Node.drain`."""
        self.models.withdraw(lambda _: False)
        self._set_busy(self.busy)
        await self.models.drain(5.0)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.replication.hand_over(), 5.0)
        await self.membership.leave()
        await self.crash()

    async def crash(self) -> None:
        """Stop without a word. Peers see their connections close."""
        self.slots.close()
        self.mesh.live.close()
        await self._socket.close()
        await self._channels.close()
        await self._supervisor.close()
        await self.membership.close()
        await self.replication.close()
        await self.models.aclose()
