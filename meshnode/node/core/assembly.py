"""Creates the core's components in dependency order, connects them and registers their cleanup.

    security -> channels and sockets -> membership -> replication -> variables and sessions

Components never see the node, only the `Mesh` facade and a callback for fatal errors.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from channels import forks
from meshnode.cluster.absent_servers import AbsentServers
from meshnode.cluster.invitations.service import Issuer
from meshnode.cluster.membership.live_slots import LiveSlots
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.settings import PROFILES
from meshnode.cluster.security.factory import open_security
from meshnode.cluster.security.key_rotation import RotationParticipant, RotationStep
from meshnode.core.addresses import is_virtual, split_address
from meshnode.core.host.inherited_settings import MESH_WIDE_SETTINGS
from meshnode.core.node_identity import PEERS_FILE, Identity, load_mesh_id
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.core.tracing import SpanRecorder
from meshnode.errors import MeshError
from meshnode.mesh import Member, MemberChange
from meshnode.node.core.certificate_expiry import CertificateExpiry
from meshnode.node.core.components import CoreComponents
from meshnode.node.core.direct_links import LinkNegotiator
from meshnode.node.core.dispatch import Dispatch
from meshnode.node.core.drain import DeliveryBarrier
from meshnode.node.core.events import NodeEvents
from meshnode.node.core.facade import NodeMesh
from meshnode.node.core.former_mesh import FormerMesh
from meshnode.node.core.listeners import BoundSockets, Profile, bind, record_of
from meshnode.node.core.live_topics import LiveTopics
from meshnode.node.core.member_directory import MemberDirectory
from meshnode.node.core.membership_log import MembershipLog
from meshnode.node.core.relay_handover import RelayHandover
from meshnode.node.core.state_backend import NodeStateBackend
from meshnode.node.core.telemetry import Telemetry
from meshnode.state.replication.messages import RAFT, REACHED, SUBMIT, SUBMITTED
from meshnode.state.replication.service import Replication
from meshnode.state.sessions import Sessions
from meshnode.state.variables import Variables

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config
    from meshnode.server.tls import ServerTls
    from meshnode.state.variable_declarations import Variable


class CoreAssembly(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs for building a node. `fail` receives fatal errors; `stack` closes components in reverse order."""

    config: Config
    identity: Identity
    name: str
    directory: MemberDirectory
    former_mesh: FormerMesh
    absent_servers: AbsentServers
    dispatch: Dispatch
    mesh: NodeMesh
    spans: SpanRecorder | None
    fail: Callable[[Exception], None]
    stack: AsyncExitStack
    lifetime: Lifetime

    async def make(
        self, profile: Profile, declared: Mapping[str, Variable[Any]], tls: ServerTls | None = None
    ) -> CoreComponents:
        """Build the components. Call once, and then `start`. Raises ConfigError."""
        config, node_id = self.config, self.identity.node_id
        secured = open_security(config, self.identity)
        bound = await bind(node_id, config, profile, self.dispatch, secured, self.stack)
        membership = self._membership(bound, profile, secured)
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
        backend = NodeStateBackend(config.variables_url, self.mesh, self.spans, role=config.role)
        self.stack.push_async_callback(backend.close)
        for dependent in (live, replication.freshness.lifetime, backend.state.freshness.lifetime):
            self.lifetime.attach(dependent)
        self.mesh.track_writes_in(backend.state)
        self.mesh.attach_slots(slots)
        self.mesh.serve(DeliveryBarrier, lambda _, __: True)
        if secured is not None:
            self._serve_key_requests(secured, bound)
        events = NodeEvents(membership.events, self.lifetime, self.dispatch.user_handlers.gossip_context)
        self.stack.push_async_callback(events._close)
        return CoreComponents(
            config=config,
            channels=bound.channels,
            http_listener=bound.http_listener,
            http=bound.http,
            secured=secured,
            certificates=CertificateExpiry(secured, tls),
            network=bound.network,
            relay_handover=RelayHandover(self.mesh, bound.network, bound.channels["inference"]),
            membership=membership,
            slots=slots,
            live=live,
            telemetry=Telemetry(node_id, bound.channels["telemetry"], self.directory, self.lifetime),
            former_mesh=self.former_mesh,
            events=events,
            replication=replication,
            home=backend,
            variables=Variables(
                backend.state, declared, self.name, mismatch=backend.mismatch, member=self.directory.get
            ),
            sessions=Sessions(
                backend.state, declared, node_id, self.name, mismatch=backend.mismatch, member=self.directory.get
            ),
            supervisor=Supervisor(lambda name, error: self.fail(MeshError(f"{name}: {error}"))),
        )

    async def start(self, parts: CoreComponents) -> None:
        """Start gossip, so that the node is ready to join."""
        self.stack.push_async_callback(parts.membership.close)
        await parts.membership.start()
        self.stack.push_async_callback(parts.replication.close)

    def _membership(self, bound: BoundSockets, profile: Profile, secured: MeshSecurity | None) -> Membership:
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
            self.absent_servers.apply(change)
            peer, is_newly_suspect = change.member.node_id, change.member.state == "suspect" != change.before
            if is_newly_suspect and any(channels[name].in_flight_with(peer) for name in channels.addresses):
                membership.probe_on_hint(peer)  # a rumor must not end work on a connection that still responds

        def forgotten(node_id: str) -> None:
            bound.network.routes.forget(node_id)
            self.directory.forget(node_id)

        public_key = secured.allowlist.public_key if secured else b""
        membership = Membership(
            record_of(self.identity.node_id, self.name, config, bound, profile=profile, public_key=public_key),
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
        self.dispatch.refused_peers = membership.old_members.refused
        self.directory.refused = membership.old_members.refused
        if config.gossip_transport == "tcp":
            forks.claim(self.directory, _gossip_connections)
        if secured is not None:
            secured.attach(channels, membership)
        for kind, responder in membership.responders().items():
            self.dispatch.serve(kind, responder)
        return membership

    def _serve_key_requests(self, secured: MeshSecurity, bound: BoundSockets) -> None:
        """Serve invitations and key rotation. A rotation revokes the open invitations."""
        shared = {name: value for name in MESH_WIDE_SETTINGS if (value := getattr(self.config, name))}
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


def _gossip_connections(directory: MemberDirectory) -> list[Hashable]:
    members = [] if directory.lifetime.is_closed else directory.members()
    return [forks.connected_to(split_address(one.address)) for one in members if not is_virtual(one.address)]
