"""The interface through which membership uses relays. `meshnode.cluster.relay` implements it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from meshnode.cluster.membership.messages import (
    DialBackReport,
    DialBackRequest,
    JoinRejection,
    JoinRequest,
    JoinResponse,
)
from meshnode.cluster.membership.udp_transport import GossipTransport


class SeedContact(NamedTuple):
    """A seed's acceptance of a join. endpoint: the "host:port" that responded. over_tcp: only its relay port did."""

    response: JoinResponse
    endpoint: str
    over_tcp: bool = False


class Network(GossipTransport, Protocol):
    """A gossip transport that also reaches outbound-only members. Membership sets `receive(datagram, source)`."""

    receive: Callable[[bytes, str], None]
    skips_gossip_socket: bool  # seeds are contacted on their relay port only

    async def request_over_tcp(self, endpoint: str, request: JoinRequest) -> JoinResponse | JoinRejection | None:
        """Send a join request to a seed's relay port. Returns None if that does not respond."""
        ...

    async def prepare(self, contact: SeedContact) -> None:
        """Choose the address with which to join through a seed. Raises SeedFailure."""
        ...

    def redirect(self, request: JoinRequest) -> JoinRejection | None:
        """Refer a joiner to another member, if this node cannot be a seed."""
        ...

    def on_dial_back(self, message: DialBackRequest | DialBackReport, source: str) -> None:
        """Handle a message of a dial-back check."""
        ...
