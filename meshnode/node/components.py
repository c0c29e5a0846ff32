"""The components of a running node: joining, health and leaving."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Any

import msgspec
import structlog

from channels.transport import Channels
from meshnode.cluster.membership.live_slots import LiveSlots
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.relay.network import RelayNetwork
from meshnode.cluster.security.factory import warn_if_open
from meshnode.core.node_identity import begin_founding, end_founding, is_founding, save_mesh_id
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.detached.api import DetachedRuns
from meshnode.errors import ConfigError
from meshnode.jobs.api import Jobs
from meshnode.models.service import Models
from meshnode.node.certificate_expiry import CertificateExpiry
from meshnode.node.controllers.service import Controllers
from meshnode.node.events import NodeEvents
from meshnode.node.former_mesh import FormerMesh, holds_only_configuration
from meshnode.node.live_topics import LiveTopics
from meshnode.node.reconnect import invite_departed, retry_seeds
from meshnode.node.relay_handover import RelayHandover
from meshnode.node.state_backend import NodeStateBackend
from meshnode.node.task_service import TaskService
from meshnode.optimization.demos import Demos
from meshnode.server.exposure import exposures
from meshnode.server.health import model_health
from meshnode.state.replication.service import Replication
from meshnode.state.sessions import Sessions
from meshnode.state.variables import Variables
from meshnode.usage import Tally, use_of
from meshnode.workers.ecosystems.service import Ecosystems

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config
    from meshnode.models.cache.service import LmCache

log = structlog.get_logger("meshnode.components")

_REGISTERED_S = 2.0  # how long a start waits for the variables that the app declares


class NodeComponents(msgspec.Struct, frozen=True, kw_only=True):
    """A node's components, in the order that `meshnode.node.assembly` creates them."""

    config: Config
    channels: Channels
    http_listener: socket.socket | None  # None: this node serves no HTTP
    http: str | None  # the local "host:port" of the HTTP listener
    secured: MeshSecurity | None  # None: this mesh has no key
    certificates: CertificateExpiry
    work: TaskService
    network: RelayNetwork
    relay_handover: RelayHandover
    membership: Membership
    slots: LiveSlots
    live: LiveTopics
    former_mesh: FormerMesh
    events: NodeEvents
    replication: Replication
    home: NodeStateBackend
    variables: Variables
    sessions: Sessions
    demos: Demos
    detached: DetachedRuns
    jobs: Jobs
    lm_cache: LmCache | None  # None: this node holds no cache shard
    models: Models
    ecosystems: Ecosystems
    controllers: Controllers | None  # None for clients
    supervisor: Supervisor

    async def join(self) -> None:
        """Join or found a mesh, persist its id, and start replication and background tasks."""
        config = self.config
        expect = config.bootstrap_expect
        if self.membership.mesh_id is None and (expect or 1) > 1 and not config.seeds:
            raise ConfigError(f"bootstrap_expect {expect}, but no seeds; name the other nodes as seeds")
        if self.membership.mesh_id is None and config.outbound_only and not config.seeds:
            raise ConfigError("an outbound-only node cannot found a mesh; name a reachable member with --seed")
        self.supervisor.start("certificate expiry", self.certificates.warn)  # an expired one fails the join
        self.work.on_version(self._follow_version)
        self.former_mesh.is_unused = self._is_unused
        founded = await self.former_mesh.join_or_found(self.membership, config)
        mesh_id = self.membership.mesh_id
        assert mesh_id is not None
        if founded:
            begin_founding(config.data_dir)
        save_mesh_id(config.data_dir, mesh_id)
        warn_if_open(self.config, self.secured)
        for exposure in exposures(config):
            log.warning(f"{exposure.problem}; {exposure.advice}")
        if self.secured is not None:
            self.supervisor.start("certificates", self.secured.watch_certificates)
        self.supervisor.start("own address", self.network.monitor.run)
        await self.replication.start(mesh_id, founder=founded or is_founding(config.data_dir), alone=not config.seeds)
        end_founding(config.data_dir)
        if config.role == "node" and config.seeds:
            self.supervisor.start("seeds", self._retry_seeds)
        if config.role == "node" and self.secured is not None:
            seeds = () if founded else config.seeds
            self.supervisor.start("invitations", lambda: invite_departed(self.membership, seeds))
        await self.home.open()
        self.supervisor.start("watch peers' state backends", lambda: self.home.watch(self.membership.set_home))
        self.work.follow(self.home.state, self.variables.all)
        await self.ecosystems.start(self.home.state, self.variables.all)
        self.supervisor.start("track peers' models", self.models.track_peers)
        self.supervisor.start("repair peers' models", self.models.peer_offers.repair)
        self.supervisor.start("own models", self.models.run_advertiser)
        self.supervisor.start("spend replication", self.models.replicate_spend)
        if config.role == "node":
            await asyncio.to_thread(self.jobs.remove_leftovers)
            self.supervisor.start("secrets of jobs", self.jobs.maintain)
            self.supervisor.start("detached runs", self.detached.ownership.watch_records)
            self.supervisor.start("copies of runs", self.detached.ownership.sweep_copies)
            self.supervisor.start("follow-up of runs", self.detached.follow_up.run)
        if config.discover_models:
            self.supervisor.start("discover local models", self.models.run_discovery)
        if self.controllers is not None:
            self.supervisor.start("controllers", self.controllers.run)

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
        """Whether this node has no peers, and discarding its state and spend records would lose nothing."""
        others = [member for member in self.membership.members() if member.node_id != self.membership.me.node_id]
        return (
            all(member.role == "client" and member.state in ("left", "dead") for member in others)
            and not any(total.money for total in self.models.spending.totals.values())
            and holds_only_configuration(self.replication.machine, self.variables.declared)
        )

    def _follow_version(self, version: str) -> None:
        """Propagate a new app version to membership and ecosystems."""
        self.membership.set_app(version)
        self.ecosystems.follow_version(version)

    async def retire(self) -> dict[str, Any]:
        """Give up this node's vote for good, and return the failure tolerance that remains without it."""
        if not self.membership.me.retiring:
            view = self.replication.status()
            self.membership.set_retiring(notify=view.voters + view.learners)
        await self.replication.hand_over()
        return self.replication.tolerance_without_me()

    async def go_offline(self) -> None:
        """After the drain: hand over leadership and leases, announce the departure, and let the workers become idle."""
        limit_s = self.config.leave_timeout_s
        await self.detached.ownership.close()
        await asyncio.gather(self._hand_over(), self.models.drain(limit_s))
        await asyncio.gather(self.membership.leave(limit_s), self.work.drain(limit_s), self.ecosystems.drain(limit_s))

    async def _hand_over(self) -> None:
        await self.sessions.close()
        await self.replication.hand_over()

    def _model_usage(self) -> list[dict[str, Any]]:
        """Return the model usage of local programs and roles."""
        usage = Tally()
        usage.add(map(use_of, (*self.work.models(), *self.ecosystems.models.describe())))
        return usage.describe()

    def health(self) -> dict[str, Any]:
        """Return the health of each component."""
        living = sum(member.state == "alive" for member in self.membership.members())
        workers = self.work.statistics()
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
            "workers": {"status": "degraded" if workers.get("given_up") else "ok", **workers},
            "model": model_health(self._model_usage()),
            "ecosystems": self.ecosystems.health(),
            **({"controllers": self.controllers.health()} if self.controllers is not None else {}),
            **({"lm_cache": {"status": "ok", **self.lm_cache.statistics()}} if self.lm_cache is not None else {}),
        }
