"""The components that every node has: joining, health and leaving. Features hook into each of these steps."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Any

import msgspec

from channels.transport import Channels
from meshnode.cluster.membership.live_slots import LiveSlots
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.relay.network import RelayNetwork
from meshnode.core.logs import get_logger
from meshnode.core.node_identity import begin_founding, end_founding, is_founding, save_mesh_id
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.errors import ConfigError
from meshnode.node.core.admission import TOOL, is_work
from meshnode.node.core.certificate_expiry import CertificateExpiry
from meshnode.node.core.events import NodeEvents
from meshnode.node.core.former_mesh import FormerMesh, holds_only_configuration
from meshnode.node.core.live_topics import LiveTopics
from meshnode.node.core.reconnect import invite_absent, retry_seeds
from meshnode.node.core.relay_failover import leave_silent_relays
from meshnode.node.core.relay_handover import RelayHandover
from meshnode.node.core.state_backend import NodeStateBackend
from meshnode.node.core.telemetry import Telemetry
from meshnode.state.replication.service import Replication
from meshnode.state.sessions import Sessions
from meshnode.state.variables import Variables

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config

log = get_logger("meshnode.components")

_REGISTERED_S = 2.0  # how long a start waits for the variables that the app declares


class Feature:
    """Something that runs on top of the core. The lifecycle hooks are called in this order; all are optional."""

    async def start(self) -> None:
        """Start background tasks. The node has joined its mesh."""

    async def evacuate(self, *, force: bool) -> None:
        """Move data to other nodes before this one leaves for good. Unless forced, raise MeshError to refuse."""

    def withdraw(self) -> None:
        """Stop attracting work, because the node is about to leave."""

    def is_busy(self) -> bool:
        """Whether work is running that may still call tools or roles."""
        return False

    def in_flight(self) -> int:
        """Return the number of requests to wait for, apart from those on the channels."""
        return 0

    async def interrupt(self) -> None:
        """Stop the work that other nodes take over."""

    async def hand_over(self) -> None:
        """Return leases, while the node is still a member."""

    async def drain(self) -> None:
        """Let the remaining work finish, while the node announces its departure."""

    def health(self) -> dict[str, Any]:
        """Return components of `/health` by name."""
        return {}

    def serves_peers(self) -> bool:
        """Whether even a client must drain."""
        return False

    def holds_state(self) -> bool:
        """Whether moving to another mesh would lose something."""
        return False


class CoreComponents(msgspec.Struct, frozen=True, kw_only=True):
    """Channels, gossip and the replicated state, as `meshnode.node.core.assembly` creates them."""

    config: Config
    channels: Channels
    http_listener: socket.socket | None  # None: this node serves no HTTP
    http: str | None  # the local "host:port" of the HTTP listener
    secured: MeshSecurity | None  # None with --insecure
    certificates: CertificateExpiry
    network: RelayNetwork
    relay_handover: RelayHandover
    membership: Membership
    slots: LiveSlots
    live: LiveTopics
    telemetry: Telemetry
    former_mesh: FormerMesh
    events: NodeEvents
    replication: Replication
    home: NodeStateBackend
    variables: Variables
    sessions: Sessions
    supervisor: Supervisor
    features: list[Feature] = []

    async def join(self) -> None:
        """Join or found a mesh, persist its id, and start replication and then the features."""
        config = self.config
        expect = config.bootstrap_expect
        if self.membership.mesh_id is None and (expect or 1) > 1 and not config.seeds:
            raise ConfigError(f"bootstrap_expect {expect}, but no seeds; name the other nodes as seeds")
        if self.membership.mesh_id is None and config.outbound_only and not config.seeds:
            raise ConfigError("an outbound-only node cannot found a mesh; name a reachable member with --seed")
        self.supervisor.start("certificate expiry", self.certificates.warn)  # an expired one fails the join
        self.former_mesh.is_unused = self._is_unused
        founded = await self.former_mesh.join_or_found(self.membership, config)
        mesh_id = self.membership.mesh_id
        assert mesh_id is not None
        if founded:
            begin_founding(config.data_dir)
        save_mesh_id(config.data_dir, mesh_id)
        if self.secured is None:
            log.warning("--insecure: anyone who can reach this node can join its mesh", bind=self.config.bind)
        else:
            self.secured.save_revocations()  # those of the join, before the node counts as started
            self.supervisor.start("certificates", self.secured.watch_certificates)
        self.supervisor.start("own address", self.network.monitor.run)
        self.supervisor.start(
            "blocked gossip", lambda: self.network.monitor.watch_gossip(self.relay_handover.move_members)
        )
        self.supervisor.start("silent relays", self._leave_silent_relays)
        await self.replication.start(mesh_id, founder=founded or is_founding(config.data_dir), alone=not config.seeds)
        end_founding(config.data_dir)
        if config.role == "node" and config.seeds:
            self.supervisor.start("seeds", self._retry_seeds)
        if config.role == "node" and self.secured is not None:
            self.supervisor.start(
                "invitations", lambda: invite_absent(self.membership, config.seeds, may_move=self.former_mesh.may_move)
            )
        await self.home.open()
        self.supervisor.start("watch peers' state backends", lambda: self.home.watch(self.membership.set_home))
        for feature in self.features:
            await feature.start()

    async def _leave_silent_relays(self) -> None:
        await leave_silent_relays(self.network, self.membership, self.channels, self.replication.awaits_leader)

    async def _retry_seeds(self) -> None:
        await retry_seeds(
            self.membership,
            self.config.seeds,
            has_leader=lambda: self.replication.status().leader is not None,
            resolve=self.network.resolve,
        )

    async def register_variables(self) -> None:
        """Wait for the first sync, register the variables that the app declares, and wait briefly for the commit."""
        if self.variables.declared or self.config.http:
            await self.replication.freshness.wait()  # so that a node of a healthy mesh is ready once it has started
            if not self.replication.freshness.is_synced:
                log.warning(
                    "without a leader this node cannot change shared variables, call limited or priced models, or "
                    "start detached runs; it recovers by itself",
                    reason=self.replication.freshness.problem,
                )
        if self.variables.declared:
            registered = self.supervisor.start("declared variables", self.variables.register_declared)
            # Make them writable as soon as the node serves. Without a leader, registration finishes later.
            await asyncio.wait([registered], timeout=_REGISTERED_S if self.home.state.freshness.is_synced else 0)

    def _is_unused(self) -> bool:
        """Whether this node has no peers, and discarding its state would lose nothing."""
        others = [member for member in self.membership.members() if member.node_id != self.membership.me.node_id]
        return (
            all(member.role == "client" and member.state in ("left", "dead") for member in others)
            and not any(feature.holds_state() for feature in self.features)
            and holds_only_configuration(self.replication.machine, self.variables.declared)
        )

    def requests(self, *, tools: bool = True) -> int:
        """Return the number of requests for work that the channels are serving."""
        commands = (command for name in self.channels.addresses for command in self.channels[name].serving())
        return sum(is_work(command) and (tools or command != TOOL) for command in commands)

    async def retire(self) -> dict[str, Any]:
        """Give up this node's vote for good, and return the failure tolerance that remains without it."""
        if not self.membership.me.retiring:
            view = self.replication.status()
            self.membership.set_retiring(notify=view.voters + view.learners)
        await self.replication.hand_over()
        return self.replication.tolerance_without_me()

    async def go_offline(self) -> None:
        """After the drain: hand over leadership and leases, announce the departure, and drain the features."""
        limit_s = self.config.leave_timeout_s
        await self.sessions.stop_holders(limit_s)
        for feature in self.features:
            await feature.interrupt()
        await asyncio.gather(self._hand_over(), *(feature.hand_over() for feature in self.features))
        await asyncio.gather(self.membership.leave(limit_s), *(feature.drain() for feature in self.features))

    async def _hand_over(self) -> None:
        await self.sessions.close()
        await self.replication.hand_over()

    def health(self) -> dict[str, Any]:
        """Return the health of each component."""
        living = sum(member.state == "alive" for member in self.membership.members())
        split = {"status": "degraded", "problem": problem} if (problem := self.former_mesh.problem) else {}
        return {
            "membership": {
                "status": "ok",
                "alive": living,
                "refuted": self.membership.statistics()["refuted"],
                **split,
            },
            "channels": {"status": "ok"},
            "certificates": self.certificates.health(),
            "network": self.network.describe(),
            **self.home.health(),
            **{name: part for feature in self.features for name, part in feature.health().items()},
        }
