"""The UDP gossip transport and the datagram envelope.

    "mn" | version (1 byte) | mesh tag (8 bytes) | MessagePack

The mesh tag is a prefix of the SHA-256 of the mesh id, or zero for join datagrams. Datagrams of other meshes are
dropped and counted. A mesh with a key uses an encrypting envelope (`meshnode.cluster.security.datagram_encryption`).
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import ipaddress
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Literal, Protocol, TypeAlias

from channels.errors import AddressInUse
from meshnode.cluster.membership.messages import PACKET_BYTES
from meshnode.core.addresses import is_local_address, join_address, split_address
from meshnode.errors import ConfigError

SocketAddress: TypeAlias = tuple[Any, ...]
Transport: TypeAlias = Literal["udp", "tcp"]

MAC_BYTES = 8
_MAGIC = b"mn\x01"
_NO_MESH = bytes(8)
_HEADER = len(_MAGIC) + len(_NO_MESH)
_BUFFER_BYTES = 1 << 20  # absorbs the burst of a join storm
_DNS_TTL_S = 60.0  # how long a resolved host name is used


class Envelope(Protocol):
    """Wraps outgoing and unwraps incoming datagrams. Joins use `mesh_id` None. Addresses are "host:port"."""

    def seal(self, body: bytes, mesh_id: str | None, peer: str = "", address: str = "") -> bytes:
        """Wrap a body for `address`. If `peer` is given, only that node may accept it."""
        ...

    def open(self, datagram: bytes, mesh_id: str | None, source: str = "") -> tuple[bytes, bool]:
        """Return the body and whether it is a join datagram. Raises `Dropped` if it is not for this mesh."""
        ...

    def moved(self, address: str) -> None:
        """Record that a different or restarted node now uses this address."""
        ...

    def mac(self, data: bytes) -> bytes:
        """Return MAC_BYTES that prove that a member wrote the data, for a header that is not sealed."""
        ...

    def verify_mac(self, mac: bytes, data: bytes) -> bool:
        """Return whether a member computed `mac` for the data."""
        ...


class Dropped(Exception):
    """A datagram that is ignored; the argument is the reason it is counted under."""


class PlainEnvelope:
    """The unencrypted, unauthenticated envelope, which only distinguishes meshes."""

    def seal(self, body: bytes, mesh_id: str | None, peer: str = "", address: str = "") -> bytes:  # noqa: ARG002 - protocol signature
        """Prefix the body with the header."""
        return _MAGIC + mesh_tag(mesh_id) + body

    def open(self, datagram: bytes, mesh_id: str | None, source: str = "") -> tuple[bytes, bool]:  # noqa: ARG002 - as above
        """Return the body and whether it is a join datagram."""
        if len(datagram) < _HEADER or not datagram.startswith(_MAGIC):
            raise Dropped("malformed")
        tag = datagram[len(_MAGIC) : _HEADER]
        if tag == _NO_MESH:
            return datagram[_HEADER:], True
        if mesh_id is None or tag != mesh_tag(mesh_id):
            raise Dropped("other_mesh")
        return datagram[_HEADER:], False

    def moved(self, address: str) -> None:
        """Do nothing: this envelope has no per-address state."""

    def mac(self, data: bytes) -> bytes:  # noqa: ARG002 - protocol signature
        """Return zeros: there is no key."""
        return bytes(MAC_BYTES)

    def verify_mac(self, mac: bytes, data: bytes) -> bool:
        """Accept what `mac` returns."""
        return mac == self.mac(data)


@lru_cache(maxsize=64)  # called for every datagram
def mesh_tag(mesh_id: str | None) -> bytes:
    """Return the 8-byte tag of a mesh, or zeros for None."""
    return hashlib.sha256(mesh_id.encode()).digest()[: len(_NO_MESH)] if mesh_id is not None else _NO_MESH


def open_socket(host: str, port: int, *, transport: Transport = "udp") -> socket.socket:
    """A bound socket for gossip; port 0 takes a free one. An IPv6 wildcard takes IPv4 as well.

    Raises AddressInUse for a port that is taken, ConfigError for an address that can't be bound.
    """
    kind = socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM
    # Pass bytes, because a str makes Python import the IDNA codec even for ASCII.
    named = host.encode() if host.isascii() else host
    try:
        family, _, _, _, address = socket.getaddrinfo(named, port, type=kind, flags=socket.AI_PASSIVE)[0]
    except socket.gaierror as error:
        raise ConfigError(f"bind {host!r}: {error.strerror}; use an address of this machine") from None
    bound = socket.socket(family, kind)
    try:
        if kind == socket.SOCK_STREAM:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.setblocking(False)
        bound.bind(address)
    except OSError as error:
        bound.close()
        where = f"{join_address(host, port)}/{transport}"
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(
                f"{where} is in use by another process; choose another --port, or 0 for a free one"
            ) from None
        raise ConfigError(f"{where}: {error.strerror}; use an address of this machine") from None
    return bound


class GossipTransport(Protocol):
    """A datagram transport: `UdpTransport` or `tcp_transport.TcpTransport`."""

    counters: Counter[str]

    async def open(self) -> None:
        """Start receiving."""
        ...

    async def close(self) -> None:
        """Close all sockets."""
        ...

    def send(self, address: str, datagram: bytes) -> None:
        """Send to "host:port" without a delivery guarantee."""
        ...

    def send_to(self, address: SocketAddress, datagram: bytes) -> None:
        """Send to a resolved address."""
        ...

    async def resolve(self, address: str) -> list[SocketAddress]:
        """All socket addresses of "host:port". Raises OSError, ConfigError."""
        ...


class UdpTransport(asyncio.DatagramProtocol):
    """The UDP gossip transport. Calls `receive(datagram, source)` with the source as "host:port"."""

    def __init__(self, bound: socket.socket, receive: Callable[[bytes, str], None]) -> None:
        self._socket = bound
        self._receive = receive
        self._transport: asyncio.DatagramTransport | None = None
        self._addresses: dict[str, tuple[SocketAddress, float]] = {}
        self._resolving: dict[str, asyncio.Task[None]] = {}
        self.counters: Counter[str] = Counter()

    async def open(self) -> None:
        """Start receiving."""
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(lambda: self, sock=self._socket)

    async def close(self) -> None:
        """Close the socket."""
        for task in list(self._resolving.values()):
            task.cancel()
            await asyncio.wait([task])
        if self._transport is not None:
            self._transport.close()
            # The transport closes its socket in a callback of its own.
            await asyncio.sleep(0)
        else:
            self._socket.close()

    def send(self, address: str, datagram: bytes) -> None:
        """Send to "host:port" without a delivery guarantee. Host names are resolved in the background."""
        if len(datagram) > PACKET_BYTES:
            raise AssertionError(f"datagram of {len(datagram)} bytes exceeds the limit of {PACKET_BYTES}")
        known = self._addresses.get(address)
        now = asyncio.get_running_loop().time()
        if known is not None and now < known[1]:
            self.send_to(known[0], datagram)
            return
        try:
            literal = self._literal(address)
        except ConfigError:
            self.counters["bad_address"] += 1
            return
        if literal is not None:
            self._cache(address, literal, float("inf"))
            self.send_to(literal, datagram)
        elif address not in self._resolving and len(self._resolving) < 64:
            task = asyncio.get_running_loop().create_task(self._resolve_and_send(address, datagram))
            self._resolving[address] = task
            task.add_done_callback(lambda _: self._resolving.pop(address, None))
        else:
            self.counters["unresolved"] += 1

    def send_to(self, address: SocketAddress, datagram: bytes) -> None:
        """Send to a resolved address."""
        if self._transport is None or self._transport.is_closing():
            return
        self.counters["sent"] += 1
        self.counters["sent_bytes"] += len(datagram)
        self._transport.sendto(datagram, address)

    async def resolve(self, address: str) -> list[SocketAddress]:
        """All socket addresses of "host:port" that this socket can reach. Raises OSError, ConfigError."""
        literal = self._literal(address)
        if literal is not None:
            return reachable_addresses(self._socket, [literal])
        host, port = split_address(address)
        found = await asyncio.get_running_loop().getaddrinfo(
            host, port, family=self._socket.family if self._is_v4 else 0, type=socket.SOCK_DGRAM
        )
        return reachable_addresses(self._socket, (self._fit(each[4]) for each in found))

    def datagram_received(self, data: bytes, addr: SocketAddress) -> None:
        """Count and deliver an incoming datagram."""
        self.counters["received"] += 1
        self.counters["received_bytes"] += len(data)
        self._receive(data, address_of(addr))

    def error_received(self, exc: Exception) -> None:  # noqa: ARG002 - asyncio signature
        """Count a send error. Probes detect whether the peer has failed."""
        self.counters["send_failed"] += 1

    @property
    def _is_v4(self) -> bool:
        return self._socket.family == socket.AF_INET

    def _literal(self, address: str) -> SocketAddress | None:
        host, port = split_address(address)
        try:
            ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            return None
        return self._fit((host, port))

    def _fit(self, address: SocketAddress) -> SocketAddress:
        host, port = address[0], address[1]
        if self._is_v4 and ":" in host:
            raise ConfigError("it is an IPv6 address, and this node listens on IPv4; start it with --bind ::")
        if not self._is_v4 and ":" not in host:
            return (f"::ffff:{host}", port, 0, 0)
        return address

    def _cache(self, address: str, resolved: SocketAddress, until: float) -> None:
        if len(self._addresses) > 10_000:
            self._addresses.clear()
        self._addresses[address] = (resolved, until)

    async def _resolve_and_send(self, address: str, datagram: bytes) -> None:
        try:
            found = await self.resolve(address)
        except OSError, ConfigError:
            found = []
        if not found:
            self.counters["unresolved"] += 1
            return
        self._cache(address, found[0], asyncio.get_running_loop().time() + _DNS_TTL_S)
        self.send_to(found[0], datagram)


def reachable_addresses(bound: socket.socket, found: Iterable[SocketAddress]) -> list[SocketAddress]:
    """Deduplicate addresses and drop remote ones if bound to loopback. Raises ConfigError if none remain."""
    addresses = list(dict.fromkeys(found))
    here = bound.getsockname()[0]
    if not ipaddress.ip_address(here.partition("%")[0]).is_loopback:
        return addresses
    near = [address for address in addresses if is_local_address(str(address[0]))]
    if addresses and not near:
        everywhere = "::" if ":" in here else "0.0.0.0"
        raise ConfigError(
            f"it is another machine, and this node listens on {here} only; start it with --bind {everywhere}"
        )
    return near


def address_of(address: SocketAddress) -> str:
    """Format a socket address as "host:port", writing IPv4-mapped addresses as IPv4."""
    host = str(address[0])
    return join_address(host.removeprefix("::ffff:") if "." in host else host, int(address[1]))
