"""Moves outbound-only members off a relay that is stopping, without breaking their requests and streams.

    relay           member                      its peers
      VacateRelay ->  finds another relay
                      ExpireLink ------------->   keep the link when the member's address changes
                      attaches there, and opens a second link to each peer
                      ReplaceLink ------------>   send on that link from now on
      <- response

Without another relay, the member waits until the work in flight has finished.
Only the inference channel is moved: coordination retransmits on a new link, and the others tolerate loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import Any, ClassVar

from channels.transport import Channel, ChannelName
from meshnode.cluster.relay.network import RelayNetwork
from meshnode.cluster.relay.routes import relay_of
from meshnode.core.fan_out import request_all
from meshnode.core.logs import get_logger
from meshnode.mesh import Caller, Mesh, Request
from meshnode.node.core.admission import is_work

log = get_logger("meshnode.relay")

_POLL_S = 0.1
_REQUEST_S = 2.0
_FLUSH_S = 1.0  # for the last small messages on the old links; large ones are acknowledged before the switch


class VacateRelay(Request[bool], array_like=True, frozen=True):
    """A stopping relay's request to a member. The response is sent once no work depends on that relay."""

    command: ClassVar[str] = "mesh.relay.vacate"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool


class ExpireLink(Request[bool], array_like=True, frozen=True):
    """Announces that the sender is about to change its relay, and that its current links stay usable meanwhile."""

    command: ClassVar[str] = "mesh.relay.expire"
    reply: ClassVar[Any] = bool


class ReplaceLink(Request[bool], array_like=True, frozen=True):
    """A request to switch to the sender's new link. The response is False if that is not possible yet."""

    command: ClassVar[str] = "mesh.relay.replace"
    reply: ClassVar[Any] = bool


class RelayHandover:
    """One node's part in all three roles. `channel` is the inference channel."""

    def __init__(self, mesh: Mesh, network: RelayNetwork, channel: Channel) -> None:
        self._mesh = mesh
        self._network = network
        self._channel = channel
        mesh.serve(VacateRelay, self._vacate)
        mesh.serve(ExpireLink, self._on_expire)
        mesh.serve(ReplaceLink, lambda _, caller: channel.replace_link(caller.peer, dial=False))

    async def drain(self, timeout_s: float) -> None:
        """Stop accepting members, and wait until the attached ones no longer need this relay."""
        self._network.stop_relaying()
        await self.move_members(timeout_s)

    async def move_members(self, timeout_s: float) -> None:
        """Ask the attached members to use another relay. This one must already reject new sessions."""
        members = self._network.attached()
        errors = (await request_all(self._mesh, members, VacateRelay(), timeout_s=timeout_s)).errors
        if failures := [str(error) for error in errors.values()]:
            log.warning("relayed requests may be interrupted", members=len(failures), error=failures[0])

    async def _vacate(self, _: VacateRelay, caller: Caller) -> bool:
        relay = caller.peer
        try:
            endpoint = await self._network.uplink.find_relay()
            peers = await self._expire_links(relay)
            await self._network.monitor.change_relay(endpoint)
        except OSError:
            while self._is_busy(self._peers(relay)):  # noqa: ASYNC110 - polled, as in the drain
                await asyncio.sleep(_POLL_S)
        else:
            log.info("moved off a relay that is stopping", relay=endpoint)
            await self._replace_links(peers, relay)
        if self._peers(relay):
            await asyncio.sleep(_FLUSH_S)
        return True

    async def _expire_links(self, relay: str) -> set[str]:
        """Return the peers whose links can be replaced, once there is no work with any other."""
        while True:
            peers = await self._confirming(self._peers(relay), ExpireLink())
            if not self._is_busy(self._peers(relay) - peers):
                for peer in peers:
                    self._channel.expire_links(peer)
                return peers
            await asyncio.sleep(_POLL_S)

    async def _replace_links(self, peers: set[str], relay: str) -> None:
        """Replace the links to these peers. An idle link that cannot be replaced is soon given up."""
        clock = asyncio.get_running_loop().time
        give_up_at = clock() + _REQUEST_S
        while peers and (clock() < give_up_at or self._is_busy(peers)):
            await asyncio.sleep(_POLL_S)
            # A new link to a peer that has not moved yet would pass through the old relay again.
            staying = {member.node_id for member in self._mesh.members() if relay_of(member) == relay}
            replaced = [peer for peer in peers - staying if self._channel.replace_link(peer, dial=True)]
            peers = peers - await self._confirming(replaced, ReplaceLink())

    async def _confirming(self, peers: Collection[str], message: Request[bool]) -> set[str]:
        """Send a request to each peer, and return those that respond with True."""
        responses = await request_all(self._mesh, peers, message, timeout_s=_REQUEST_S)
        return {peer for peer, confirmed in responses.replies.items() if confirmed}

    def _on_expire(self, _: ExpireLink, caller: Caller) -> bool:
        self._channel.expire_links(caller.peer)
        return True

    def _peers(self, relay: str) -> set[str]:
        """Return the peers that this node has a link to through the relay."""
        linked = {member.node_id for member in self._mesh.members() if self._channel.is_linked(member.node_id)}
        return linked - {relay, self._mesh.me.node_id}

    def _is_busy(self, peers: Iterable[str]) -> bool:
        return any(is_work(command) for peer in peers for command in self._channel.in_flight_with(peer))
