"""Creates a node's components in dependency order, connects them and registers their cleanup.

    security -> channels and sockets -> task service -> membership -> replication -> services on the replicated state

Components never see the `Node`, only the `Mesh` facade, the `Engine` protocol and a callback for fatal errors.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from meshnode.backup.collect import Backups
from meshnode.cluster.invitations.service import Issuer
from meshnode.cluster.membership.live_slots import LiveSlots
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.settings import PROFILES
from meshnode.cluster.security.factory import open_security
from meshnode.cluster.security.key_rotation import RotationParticipant, RotationStep
from meshnode.core.host.saved_mesh import MESH_WIDE_SETTINGS
from meshnode.core.node_identity import PEERS_FILE, Identity, load_mesh_id
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.core.tracing import SpanRecorder
from meshnode.detached.api import DetachedRuns
from meshnode.detached.execution import Engine
from meshnode.errors import MeshError
from meshnode.jobs.api import Jobs
from meshnode.jobs.terms import RemoteJobTerms
from meshnode.mesh import Member, MemberChange
from meshnode.models.cache import shard_bytes
from meshnode.models.cache.service import LmCache
from meshnode.models.cache.store import Store
from meshnode.models.routing.advertisements import EVENT
from meshnode.models.routing.advertiser import OfferGossip
from meshnode.models.service import Models
from meshnode.models.worker_socket import WorkerSocket
from meshnode.node.certificate_expiry import CertificateExpiry
from meshnode.node.components import NodeComponents
from meshnode.node.controllers.node_bindings import tune_cache, tune_models, tune_workers
from meshnode.node.controllers.service import Controllers
from meshnode.node.direct_links import LinkNegotiator
from meshnode.node.dispatch import Dispatch
from meshnode.node.events import NodeEvents
from meshnode.node.facade import NodeMesh
from meshnode.node.former_mesh import FormerMesh
from meshnode.node.http_setup import NodeHttp
from meshnode.node.job_site import job_site
from meshnode.node.listeners import BoundSockets, bind, record_of
from meshnode.node.live_topics import LiveTopics
from meshnode.node.member_directory import MemberDirectory
from meshnode.node.membership_log import MembershipLog
from meshnode.node.relay_handover import RelayHandover
from meshnode.node.state_backend import NodeStateBackend
from meshnode.node.task_service import TaskService
from meshnode.optimization.demos import Demos
from meshnode.programs.import_guard import refuse_while_loading
from meshnode.state.replication.messages import RAFT, REACHED, SUBMIT, SUBMITTED
from meshnode.state.replication.service import Replication
from meshnode.state.sessions import Sessions
from meshnode.state.variables import Variables
from meshnode.workers.ecosystems.service import Ecosystems

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config
    from meshnode.programs.app import App


class Assembly(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs for building a node. `fail` receives fatal errors; `stack` closes components in reverse order."""

    config: Config
    app: App | None
    identity: Identity
    name: str
    directory: MemberDirectory
    former_mesh: FormerMesh
    dispatch: Dispatch
    mesh: NodeMesh
    spans: SpanRecorder | None
    http: NodeHttp | None  # None: this node serves no HTTP
    fail: Callable[[Exception], None]
    engine: Engine  # executes detached runs
    stack: AsyncExitStack

    async def make(self) -> NodeComponents:
        """Build all components, ready to join. Call once. Raises ConfigError or AppError."""
        refuse_while_loading("start a node")
        config, node_id = self.config, self.identity.node_id
        for name, handler in self.app.handlers.items() if self.app is not None else ():
            self.dispatch.serve_user(name, handler)
        secured = open_security(config, self.identity)
        bound = await bind(node_id, config, self.dispatch, secured, self.stack)
        work = TaskService(self.app, config, self.mesh, self.spans)
        work.transferred_at = bound.channels["inference"].transferred_at
        membership = self._membership(bound, work, secured)
        events = self._events(membership)
        slots, live = LiveSlots(self.mesh, membership), LiveTopics(self.mesh.live, self.directory)
        for closing in (self.mesh.live, slots, live):
            self.stack.callback(closing.close)
        if config.direct_links:
            links = LinkNegotiator(self.mesh, bound.channels, bound.network.port, encrypted=secured is not None)
            self.stack.push_async_callback(links.close)
            self.dispatch.on_left(links.peer_left)
        replication = self._replication(bound)
        # A broken link is the first sign of a failure, so probe the peer immediately.
        self.dispatch.on_left(membership.probe_on_hint)
        self.dispatch.on_left(replication.lost)
        backend = NodeStateBackend(config.variables_url, self.mesh, self.spans)
        self.stack.push_async_callback(backend.close)
        self.mesh.track_writes_in(backend.state)
        declared = self.app.variables if self.app is not None else {}
        demos = Demos(
            self.mesh,
            sign=self.identity.sign,
            public_key=self.identity.public_key,
            mesh_id=lambda: membership.mesh_id or "",
            data_dir=config.data_dir,
            weights_in=lambda: backend.state,
        )
        demos.serve()
        Backups(self.mesh, lambda: membership.mesh_id or "", config.data_dir).serve()
        if secured is not None:
            self._serve_key_requests(secured, bound)
        controllers = None if config.role == "client" else Controllers(self.mesh, config.controllers, config.data_dir)
        lm_cache = self._lm_cache()
        models = await self._models(membership, lm_cache if self.config.lm_cache else None)
        work.price_by(models.price)
        environment = await self._worker_socket(models, lm_cache)
        if bound.http is not None and self.http is not None:
            environment = {**environment, **self.http.worker_gateway(bound.http, self.stack).environment}
        ecosystems = Ecosystems(
            self.mesh,
            self.app,
            config,
            work,
            environment=environment,
            serve=self.dispatch.serve_user,
            spans=self.spans,
        )
        detached = DetachedRuns(self.mesh, self.engine, lambda: replication.status().voters)
        parts = NodeComponents(
            config=config,
            channels=bound.channels,
            http_listener=bound.http_listener,
            http=bound.http,
            secured=secured,
            certificates=CertificateExpiry(secured, self.http.tls if self.http else None),
            work=work,
            network=bound.network,
            relay_handover=RelayHandover(self.mesh, bound.network, bound.channels["inference"]),
            membership=membership,
            slots=slots,
            live=live,
            former_mesh=self.former_mesh,
            events=events,
            replication=replication,
            home=backend,
            variables=Variables(backend.state, declared, self.name),
            sessions=Sessions(backend.state, declared, node_id, self.name),
            demos=demos,
            detached=detached,
            jobs=self._jobs(detached, models, secured),
            lm_cache=lm_cache,
            models=models,
            ecosystems=ecosystems,
            controllers=controllers,
            supervisor=Supervisor(lambda name, error: self.fail(MeshError(f"{name}: {error}"))),
        )
        await self._start(parts, environment)
        return parts

    def _membership(self, bound: BoundSockets, work: TaskService, secured: MeshSecurity | None) -> Membership:
        config, channels = self.config, bound.channels

        def introduce(member: Member) -> None:
            channels.set_peer(member.node_id, member.channels)

        def forget(member: Member) -> None:
            channels.drop_peer(member.node_id)

        membership_log = MembershipLog(self.identity.node_id, self.directory.members)
        self.stack.callback(membership_log.flush)

        def changed(change: MemberChange) -> None:
            bound.network.routes.update(change.member)
            self.mesh.apply(change)
            membership_log.record(change)

        def forgotten(node_id: str) -> None:
            bound.network.routes.forget(node_id)
            self.directory.forget(node_id)

        public_key = secured.allowlist.public_key if secured else b""
        membership = Membership(
            record_of(self.identity.node_id, self.name, config, bound, programs=work.programs, public_key=public_key),
            bound.network,
            request=self.dispatch.request,
            introduce=secured.allowlist.introduce if secured else introduce,
            forget=secured.allowlist.forget if secured else forget,
            changed=changed,
            forgotten=forgotten,
            peers_file=config.data_dir / PEERS_FILE if config.data_dir is not None else None,
            fail=self.fail,
            mesh_id=load_mesh_id(config.data_dir),
            settings=PROFILES[config.gossip_profile],
            envelope=secured.envelope if secured else None,
            authority=secured.authority if secured else None,
        )
        bound.network.attach(membership)
        if secured is not None:
            secured.attach(channels, membership)
        for kind, responder in membership.responders().items():
            self.dispatch.serve(kind, responder)
        return membership

    def _events(self, membership: Membership) -> NodeEvents:
        events = NodeEvents(membership.events)
        for name, listener in self.app.event_listeners.items() if self.app is not None else ():
            events.on_event(name, listener)
        for name, listener in self.app.query_listeners.items() if self.app is not None else ():
            events.on_query(name, listener)
        return events

    def _serve_key_requests(self, secured: MeshSecurity, bound: BoundSockets) -> None:
        """Serve invitations and key rotation. A rotation revokes the open invitations."""
        shared = {name: getattr(self.config, name) for name in MESH_WIDE_SETTINGS}
        issuer = Issuer(self.mesh, self.identity, secured, self.config.data_dir, shared)
        self.stack.push_async_callback(issuer.close)
        issuer.serve(bound.network)
        self.mesh.serve(RotationStep, RotationParticipant(secured, partial(issuer.store.revoke, None)).respond)

    def _replication(self, bound: BoundSockets) -> Replication:
        channel = bound.channels["coordination"]
        replication = Replication(
            self.mesh,
            send=channel.tell,
            is_linked=channel.is_linked,
            fail=self.fail,
            data_dir=self.config.data_dir,
            voters=self.config.voters,
        )
        replication.spans = self.spans
        self.mesh.attach(replication)
        receivers = {
            RAFT: replication.receive,
            REACHED: replication.receive_follower_position,
            SUBMIT: replication.receive_submit,
            SUBMITTED: replication.receive_answer,
        }
        for command, receive in receivers.items():
            self.dispatch.serve_raw(command, receive)
        replication.serve()
        return replication

    def _lm_cache(self) -> LmCache | None:
        """Create this node's cache shard, if it holds one."""
        config = self.config
        if not (size := shard_bytes(config, has_programs=self.app is not None)):
            return None
        cache = LmCache(self.mesh, Store(size), timeout_s=config.lm_cache_timeout_s)
        self.stack.push_async_callback(cache.close)
        return cache

    async def _models(self, membership: Membership, cache: LmCache | None) -> Models:
        events, node_id = membership.events, self.identity.node_id
        gossip = OfferGossip(
            broadcast=partial(events.send, EVENT),
            set_digest=membership.set_offers_digest,
            backlog=lambda: membership.statistics()["queued_events"],
        )
        models = Models(self.mesh, node_id, self.config, gossip=gossip, cache=cache, spans=self.spans)
        events.on_event(EVENT, models.peer_offers.on_advertisement)
        self.stack.push_async_callback(models.aclose)
        await models.reload()
        models.advertiser.open()
        return models

    def _jobs(self, detached: DetachedRuns, models: Models, secured: MeshSecurity | None) -> Jobs:
        config = self.config
        models.job_terms = RemoteJobTerms(self.mesh).apply
        site = partial(job_site, config, self.mesh, models, secured)
        return Jobs(self.mesh, detached, site, slots=0 if config.accept_apps is None else config.job_slots)

    async def _worker_socket(self, models: Models, cache: LmCache | None) -> Mapping[str, str]:
        """Open the worker socket, and return the environment variables that workers need to connect."""
        if self.app is None and cache is None and self.config.accept_apps is None:
            return {}
        server = WorkerSocket(models.ask, cache, cache_timeout_s=self.config.lm_cache_timeout_s, models=models)
        self.stack.push_async_callback(server.close)
        await server.open()
        return server.environment

    async def _start(self, parts: NodeComponents, environment: Mapping[str, str]) -> None:
        self.stack.push_async_callback(parts.work.close)
        self.stack.push_async_callback(parts.ecosystems.close)
        await parts.work.start(
            parts.slots.set_load, environment, offer=parts.membership.set_programs, models=parts.models
        )
        if parts.controllers is not None:
            self.stack.callback(parts.controllers.save)
            tune_workers(parts.controllers, parts.work, self.config.worker_threads)
            tune_cache(parts.controllers, parts.lm_cache if self.config.lm_cache else None)
            metrics = self.app.metrics if self.app is not None else {}
            tune_models(parts.controllers, parts.models, metrics, parts.supervisor)
        self.stack.push_async_callback(parts.membership.close)
        await parts.membership.start()
        self.stack.push_async_callback(parts.replication.close)
        self.stack.push_async_callback(parts.detached.close)
        self.stack.push_async_callback(parts.supervisor.close)
        self.stack.push_async_callback(parts.demos.close)
        parts.demos.resume()
        parts.work.advertise()  # before joining, so that the first exchange carries it
