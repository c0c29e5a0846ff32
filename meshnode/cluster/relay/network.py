"""A node's network: sends gossip and opens channel connections either directly or through relays."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from channels.transport import ChannelName
from meshnode.cluster.membership.messages import (
    DialBackReport,
    DialBackRequest,
    JoinRejection,
    JoinRequest,
    JoinResponse,
)
from meshnode.cluster.membership.network import SeedContact
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.tcp_transport import TcpTransport
from meshnode.cluster.membership.udp_transport import (
    Envelope,
    GossipTransport,
    PlainEnvelope,
    SocketAddress,
    UdpTransport,
)
from meshnode.cluster.relay import protocol
from meshnode.cluster.relay.monitor import AddressMonitor, Policy
from meshnode.cluster.relay.reachability import DialBack
from meshnode.cluster.relay.routes import DIRECT, Route, RouteTable, parse_route
from meshnode.cluster.relay.server import FORWARDED, Relay
from meshnode.cluster.relay.shared_port import SharedPort
from meshnode.cluster.relay.uplink import Uplink
from meshnode.core.addresses import is_virtual, split_address
from meshnode.errors import ConfigError


class RelayNetwork:
    """Implements membership's `Network` and the channels' `Tunnels`.

    The channels and membership both need it when they are created, so it is completed by `use_sockets` and `attach`.
    Keep `routes` up to date with the members.
    """

    def __init__(self, node_id: str, envelope: Envelope | None, policy: Policy) -> None:
        self._node_id = node_id
        self._envelope = envelope or PlainEnvelope()
        self._policy = policy
        self.skips_gossip_socket = policy.outbound_only
        self.routes = RouteTable()
        self.receive: Callable[[bytes, str], None] = lambda _datagram, _source: None
        self.counters: Counter[str] = Counter()

    def use_sockets(
        self, gossip: socket.socket, listener: socket.socket | None, local_channels: Mapping[ChannelName, str]
    ) -> None:
        """Take over the gossip socket and the TCP listener, which are the same if gossip uses TCP.

        Without a listener this node relays for nobody. local_channels: the local "host:port" of each channel.
        """
        self.port = None if listener is None else SharedPort(listener)
        self._local_channels = local_channels
        self._carrier: GossipTransport
        if self.port is not None and listener is gossip:
            self._carrier = stream = TcpTransport(gossip, self._on_datagram)
            self.port.default = stream.adopt
        else:
            self._carrier = UdpTransport(gossip, self._on_datagram)
        self.counters = self._carrier.counters

    def attach(self, membership: Membership) -> None:
        """Create the parts that depend on membership."""
        self._membership = membership
        carrier, envelope, local_channels = self._carrier, self._envelope, self._local_channels
        self._relay = Relay(membership, envelope, self.routes, carrier, self.receive, local_channels)
        self.uplink = Uplink(
            membership,
            envelope,
            self._policy.seeds,
            local_channels,
            receive=lambda source, datagram: self.receive(datagram, self.routes.address_of(source)),
            attached=lambda route: self.monitor.advertise_route(route),
        )
        gossip = "UDP" if isinstance(carrier, UdpTransport) else "TCP"
        self._dial_back = DialBack(carrier, envelope, gossip, lambda source: self.monitor.correct_address(source))
        self.monitor: AddressMonitor = AddressMonitor(
            membership, self._policy, self._dial_back, self._relay, self.uplink
        )
        if self.port is not None:
            self.port.handlers[protocol.PREFIX] = self._relay.accept

    def describe(self) -> dict[str, Any]:
        """Return this component's health: how the node is reached, and what it relays for others."""
        if not self.monitor.reason:
            if self.monitor.gossip_problem:
                return {"status": "degraded", "problem": self.monitor.gossip_problem}
            if self.port is None and self._membership.me.role == "node":
                return {"status": "ok", "cannot_relay": "another process uses the TCP port"}
            return {"status": "ok", "relaying_for": len(self._relay.attached()), "tunnels": self._relay.tunnels}
        if self.uplink.relay:
            return {"status": "ok", "outbound_only": self.monitor.reason, "relay": self.uplink.endpoint}
        problem = f"this node is outbound-only and reaches no relay: {self.uplink.problem or 'connecting'}"
        return {"status": "degraded", "outbound_only": self.monitor.reason, "problem": problem}

    def stop_relaying(self) -> None:
        """Accept no more members."""
        self._relay.is_stopping = True

    def attached(self) -> list[str]:
        """Return the node ids of the members that use this node as their relay."""
        return self._relay.attached()

    # Gossip.

    async def open(self) -> None:
        """Start receiving."""
        if isinstance(self._carrier, UdpTransport):
            await self._carrier.open()
        if self.port is not None:
            self.port.open()
        self.monitor.start()

    async def close(self) -> None:
        """Close all sockets, sessions and tunnels."""
        if self.port is not None:
            await self.port.close()
        await asyncio.gather(self.uplink.close(), self._relay.close(), self._dial_back.close())
        await self._carrier.close()

    def send(self, address: str, datagram: bytes) -> None:
        """Send to a real or virtual address without a delivery guarantee."""
        is_outbound_only = self.uplink.is_active
        route = self.routes.route_of(address) if is_outbound_only else parse_route(address)
        if route is None:
            self._carrier.send(address, datagram)
        elif is_outbound_only:
            self.counters["relayed" if self.uplink.send(route, datagram) else "relay_dropped"] += 1
        else:
            self._relay.forward(Route(self._node_id), route, datagram)

    def send_to(self, address: SocketAddress, datagram: bytes) -> None:
        """Send directly to a resolved address."""
        self._carrier.send_to(address, datagram)

    def _on_datagram(self, datagram: bytes, source: str) -> None:
        if datagram.startswith(FORWARDED):
            self._relay.on_forwarded(datagram)
        else:
            self.receive(datagram, source)

    # Joining.

    async def resolve(self, address: str) -> list[SocketAddress]:
        """All socket addresses of a seed. Raises OSError, ConfigError."""
        if is_virtual(address):
            raise ConfigError("that member is outbound-only; use one that can be dialed as the seed")
        try:
            return await self._carrier.resolve(address)
        except ConfigError as error:
            # The gossip socket is bound to loopback or to another address family, which is irrelevant with a relay.
            needs_no_socket = self._policy.outbound_only or self._membership.me.role == "client"
            if not needs_no_socket:
                raise
            if not self._policy.has_own_key:
                advice = "give the mesh's key with --mesh-key or MESHNODE_KEY_FILE"
                raise ConfigError(f"{advice}; if it has none: {error}") from None
        found = await asyncio.get_running_loop().getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
        self.skips_gossip_socket = True
        return list(dict.fromkeys(each[4] for each in found))

    async def request_over_tcp(self, endpoint: str, request: JoinRequest) -> JoinResponse | JoinRejection | None:
        """Send a join request to a seed's relay port. Returns None if that does not respond."""
        try:
            connection, response = await protocol.call(endpoint, request, self._envelope)
        except OSError:
            return None
        connection.close()
        return response if isinstance(response, JoinResponse | JoinRejection) else None

    async def prepare(self, contact: SeedContact) -> None:
        """Choose the address with which to join through a seed. Raises SeedFailure."""
        await self.monitor.prepare(contact)

    def redirect(self, request: JoinRequest) -> JoinRejection | None:
        """Refer a joiner to this node's relay, if it is outbound-only."""
        if not self.monitor.reason:
            return None
        reason = f"{self._membership.me.name} is outbound-only; use a member that can be dialed as the seed"
        return JoinRejection(request.nonce, self._node_id, reason, retry=True, redirect=self.uplink.endpoint)

    def on_dial_back(self, message: DialBackRequest | DialBackReport, source: str) -> None:
        """Handle a message of a dial-back check."""
        if isinstance(message, DialBackReport):
            self._dial_back.on_report(message)
        elif message.mesh_id == self._membership.mesh_id and not self.monitor.reason:
            self._dial_back.on_request(message, source)

    # Channels.

    def is_needed(self, peer: str) -> bool:
        """Whether a connection to the peer must go through a relay."""
        route = self.routes.route_to(peer)
        return route is not None and (route.handle != DIRECT or self.uplink.is_active)

    def is_persistent(self, peer: str) -> bool:
        """Whether the peer is this node's relay, or this node is the peer's."""
        route = self.routes.route_to(peer)
        return peer == self.uplink.relay or (route is not None and route.member == self._node_id)

    async def dial(self, peer: str, channel: ChannelName) -> socket.socket:
        """Return a connection that leads to a peer's channel. Raises OSError."""
        route = self.routes.route_to(peer)
        if route is None:
            raise ConnectionError("it is no longer a member")
        return await (self.uplink if self.uplink.is_active else self._relay).connect(route, channel)
