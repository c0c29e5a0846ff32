"""Negotiates direct TCP links (`channels.direct_link`) with frequently used peers, if `direct_links` is set."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import Any, ClassVar

from channels.direct_handshake import HANDSHAKE_TIMEOUT_S, PREFIX, TOKEN_BYTES, LinkAcceptor, Ticket, dial
from channels.framed_tcp import cipher_for
from channels.transport import Channel, ChannelName, Channels
from meshnode.cluster.relay.shared_port import SharedPort
from meshnode.core.addresses import split_address
from meshnode.core.logs import get_logger
from meshnode.errors import ConfigError, MeshError
from meshnode.mesh import Caller, Member, Mesh, Request

log = get_logger("meshnode.direct_links")

#: The channels on which senders wait for individual responses.
LINKED_CHANNELS: tuple[ChannelName, ...] = ("inference", "coordination")
#: Cooldown after a failed attempt, and after a successful one, whose link may have closed since.
RETRY_AFTER_S, REOPEN_AFTER_S = 60.0, 1.0


class OpenDirectLink(Request[Ticket], array_like=True, frozen=True):
    """Requests a direct link for one channel. A peer without direct links responds that the command is unknown."""

    command: ClassVar[str] = "mesh.shorten"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Ticket

    over: ChannelName


class LinkNegotiator:
    """Requests and grants direct links. Without a `port` it only requests them."""

    def __init__(self, mesh: Mesh, channels: Channels, port: SharedPort | None, *, encrypted: bool) -> None:
        self._mesh = mesh
        self._channels: dict[ChannelName, Channel] = {name: channels[name] for name in LINKED_CHANNELS}
        self._encrypted = encrypted
        self._acceptor: LinkAcceptor | None = None
        if port is not None:
            self._acceptor = LinkAcceptor(encrypted=encrypted)
            port.handlers[PREFIX] = self._acceptor.accept
        self._not_before: dict[tuple[str, ChannelName], float] = {}
        self._attempts: set[asyncio.Task[None]] = set()
        mesh.serve(OpenDirectLink, self._grant)
        for name, channel in self._channels.items():
            channel.on_frequent_peer(partial(self._on_frequent_peer, name))

    def peer_left(self, peer: str) -> None:
        """Clear a peer's cooldown, because it may return with another address."""
        for name in LINKED_CHANNELS:
            self._not_before.pop((peer, name), None)

    async def close(self) -> None:
        """Stop negotiating. Open links close with their channels."""
        for channel in self._channels.values():
            channel.on_frequent_peer(None)
        for task in self._attempts:
            task.cancel()
        if self._acceptor is not None:
            await self._acceptor.close()
        if self._attempts:
            await asyncio.wait(self._attempts)

    def _on_frequent_peer(self, name: ChannelName, peer_id: str) -> None:
        now, me = asyncio.get_running_loop().time(), self._mesh.me
        if now < self._not_before.get((peer_id, name), now):
            return
        peer = next((member for member in self._mesh.members() if member.node_id == peer_id), None)
        if peer is None or peer.outbound_only or me.outbound_only:
            return
        # Only one side initiates: a client, which has no listener, or else the node with the greater id.
        if peer.role == "node" and (me.role == "client" or me.node_id > peer_id):
            self._not_before[peer_id, name] = now + RETRY_AFTER_S
            task = asyncio.create_task(self._open(name, peer))
            self._attempts.add(task)
            task.add_done_callback(self._attempts.discard)

    async def _open(self, name: ChannelName, peer: Member) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                ticket = await self._mesh.request(peer.node_id, OpenDirectLink(name), timeout_s=HANDSHAKE_TIMEOUT_S)
                if len(ticket.token) != TOKEN_BYTES or bool(ticket.key) != self._encrypted:
                    return
                connection = await dial(*split_address(peer.address), ticket)
        except (MeshError, ConfigError, OSError) as error:
            log.debug("no direct link; staying on ZeroMQ", peer=peer.node_id, error=str(error))
            return
        self._not_before[peer.node_id, name] = asyncio.get_running_loop().time() + REOPEN_AFTER_S
        self._channels[name].add_direct_link(peer.node_id, connection, cipher_for(ticket.key), initiator=True)

    def _grant(self, request: OpenDirectLink, caller: Caller) -> Ticket:
        channel = self._channels.get(request.over)
        if channel is None or self._acceptor is None:
            return Ticket()

        def on_connect(connection: socket.socket, ticket: Ticket) -> None:
            channel.add_direct_link(caller.peer, connection, cipher_for(ticket.key), initiator=False)

        return self._acceptor.issue(on_connect)
