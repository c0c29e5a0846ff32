"""Determines a node's ports and advertised address."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from meshnode.core.addresses import has_port, is_local_address, join_address, split_address

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

GOSSIP, HTTP = 0, 5  # offsets from the base port; the channels stand between, +1 to +4
_SIOCGIFADDR = 0x8915  # ioctl(2): the first IPv4 address of an interface
_ANY_SEED = ("192.0.2.1", 9)  # TEST-NET-1 (RFC 5737): only asks the routing table, nothing is sent


def host_of(config: Config) -> str:
    """The host that others should use: as advertised, else as bound, else the one the routing table picks."""
    if config.advertise is not None:
        return split_address(config.advertise)[0] if has_port(config.advertise) else config.advertise.strip("[]")
    if not _is_wildcard(config.bind):
        return config.bind
    return _outgoing_host(config.seeds, socket.AF_INET6 if ":" in config.bind else socket.AF_INET)


def may_move(config: Config) -> bool:
    """Whether the advertised address comes from the routing table and may therefore change."""
    return config.advertise is None and _is_wildcard(config.bind)


def new_host_of(config: Config, host: str, peers: Iterable[str]) -> str | None:
    """Return a new host to advertise if this machine lost its address, otherwise None.

    peers: member addresses ("host:port") used for the route lookup. Gaining an extra address is not a move.
    """
    if not may_move(config) or is_local_address(host):
        return None
    literal = [address for address in (*config.seeds, *peers) if _is_ip(split_address(address)[0])]
    found = _outgoing_host(literal, socket.AF_INET6 if ":" in config.bind else socket.AF_INET)
    return None if ipaddress.ip_address(found).is_loopback else found


def advertised_port(config: Config, offset: int, bound: int) -> int:
    """Return the port to advertise for a socket bound to `bound`, at `offset` from the base port."""
    if config.advertise is not None and has_port(config.advertise):
        return split_address(config.advertise)[1] + offset
    return bound


def http_address(config: Config, port: int) -> str:
    """Return the local "host:port" of the HTTP server, using loopback for a wildcard bind."""
    host = config.http_bind
    if _is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return join_address(host, port)


def _is_wildcard(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host in ("", "*")


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _outgoing_host(seeds: Sequence[str], family: socket.AddressFamily) -> str:
    targets = [split_address(seed) for seed in seeds] or [_ANY_SEED]
    for target in targets:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect(target)
            except OSError:
                continue
            return str(probe.getsockname()[0])
    # No route to a seed and no default route: use the first interface.
    loopback = "::1" if family is socket.AF_INET6 else "127.0.0.1"
    return next(_interface_addresses(family), loopback)


def _interface_addresses(family: socket.AddressFamily) -> Iterator[str]:
    """Yield this machine's addresses in interface order, except loopback and link-local. Linux only."""
    if family is socket.AF_INET6:
        with contextlib.suppress(OSError):
            for line in sorted(Path("/proc/net/if_inet6").read_text().splitlines(), key=lambda line: line.split()[1]):
                address = ipaddress.IPv6Address(bytes.fromhex(line.split()[0]))
                if not address.is_loopback and not address.is_link_local:
                    yield str(address)
        return
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # it has none
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                ipv4 = ipaddress.IPv4Address(answer[20:24])
                if not ipv4.is_loopback and not ipv4.is_link_local:
                    yield str(ipv4)
