"""Routes, and the virtual addresses of outbound-only members: "HANDLE.RELAY_ID.invalid:7700".

The domain is reserved (RFC 6761), so it never resolves to a real host.
"""

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple

from meshnode.core.addresses import VIRTUAL_SUFFIX, is_virtual
from meshnode.mesh import Member

ID_BYTES, HANDLE_BYTES = 16, 4
ROUTE_BYTES = ID_BYTES + HANDLE_BYTES
#: The handle of a reachable member itself.
DIRECT = bytes(HANDLE_BYTES)
#: The relay id of an outbound-only node that has not found a relay yet.
NO_RELAY = bytes(ID_BYTES).hex()

_VIRTUAL = re.compile(rf"([0-9a-f]{{{2 * HANDLE_BYTES}}})\.([0-9a-f]{{{2 * ID_BYTES}}}){re.escape(VIRTUAL_SUFFIX)}")
_NODE_ID = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}")


class Route(NamedTuple):
    """A destination: `member` itself or, with a `handle`, an outbound-only node that uses it as its relay."""

    member: str
    handle: bytes = DIRECT

    @property
    def address(self) -> str:
        """The virtual address."""
        return f"{self.handle.hex()}.{self.member}{VIRTUAL_SUFFIX}"

    def encode(self) -> bytes:
        """Encode the route in its wire format, which is ROUTE_BYTES long."""
        return bytes.fromhex(self.member) + self.handle


def decode_route(data: bytes) -> Route:
    """Decode the route at the start of `data`."""
    return Route(data[:ID_BYTES].hex(), data[ID_BYTES:ROUTE_BYTES])


def parse_route(address: str) -> Route | None:
    """Parse a virtual address. Returns None for any other."""
    match = _VIRTUAL.fullmatch(address) if is_virtual(address) else None
    return Route(match[2], bytes.fromhex(match[1])) if match else None


def relay_of(member: Member) -> str | None:
    """Return the node id of a member's relay, or None if it has none."""
    route = parse_route(member.address)
    return route.member if route is not None and route.member != NO_RELAY else None


def describe_route(member: Member) -> dict[str, bool | str | None]:
    """Return the JSON fields that say how a member is reached; none if it is dialed directly."""
    return {"outbound_only": True, "relay": relay_of(member)} if member.outbound_only else {}


def handle_for(secret: bytes) -> bytes:
    """Derive a session's handle, which is never DIRECT, from the secret that proves its ownership."""
    return hashlib.blake2b(secret, digest_size=HANDLE_BYTES).digest().replace(DIRECT, b"\xff" * HANDLE_BYTES)


class RouteTable:
    """Translates between the addresses that membership uses and routes."""

    def __init__(self) -> None:
        self._addresses: dict[str, str] = {}  # by node id
        self._members: dict[str, str] = {}  # node id by address

    def update(self, member: Member) -> None:
        """Record a member's address. If several members have used one address, a live one wins."""
        if self._addresses.get(member.node_id) != member.address:
            if not _NODE_ID.fullmatch(member.node_id):
                return
            self.forget(member.node_id)
            self._addresses[member.node_id] = member.address
        if member.state == "alive" or member.address not in self._members:
            self._members[member.address] = member.node_id

    def forget(self, node_id: str) -> None:
        """Remove a member."""
        address = self._addresses.pop(node_id, "")
        if self._members.get(address) == node_id:
            del self._members[address]

    def route_to(self, node_id: str) -> Route | None:
        """Return the route to a member, or None if it is unknown."""
        address = self._addresses.get(node_id)
        return None if address is None else parse_route(address) or Route(node_id)

    def route_of(self, address: str) -> Route | None:
        """Return the route for a virtual address or a member's address."""
        node_id = self._members.get(address)
        return parse_route(address) or (None if node_id is None else Route(node_id))

    def dialable_address(self, node_id: str) -> str | None:
        """Return a member's address, or None if it is unknown or outbound-only."""
        address = self._addresses.get(node_id)
        return None if address is None or is_virtual(address) else address

    def address_of(self, route: Route) -> str:
        """Return the membership address of a route's destination."""
        return (self.dialable_address(route.member) if route.handle == DIRECT else None) or route.address
