"""Determines a node's ports and advertised address."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import psutil

from meshnode.core.addresses import ANY_HOST, has_port, is_loopback, join_address, split_address

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

GOSSIP, HTTP = 0, 5  # offsets from the base port; the channels use +1 to +4


def host_of(config: Config) -> str:
    """Return the host that peers should use: the advertised one, else the bound one, else the default route's."""
    if config.advertise is not None:
        return split_address(config.advertise)[0] if has_port(config.advertise) else config.advertise.strip("[]")
    if not _is_wildcard(config.bind):
        return config.bind
    return _outgoing_host(config.seeds, socket.AF_INET6 if ":" in config.bind else socket.AF_INET)


def default_host(config: Config) -> str:
    """Return this machine's present address, without resolving any name. It is loopback if there is no other."""
    return _outgoing_host((), socket.AF_INET6 if ":" in config.bind else socket.AF_INET)


def may_move(config: Config) -> bool:
    """Whether the advertised address comes from the routing table and may therefore change."""
    return config.advertise is None and _is_wildcard(config.bind)


def advertised_port(config: Config, offset: int, bound: int) -> int:
    """Return the port to advertise for a socket bound to `bound`, at `offset` from the base port."""
    if config.advertise is not None and has_port(config.advertise):
        return split_address(config.advertise)[1] + offset
    return bound


def local_address(host: str, port: int) -> str:
    """Return the "host:port" at which this machine reaches a socket bound to `host`: loopback for a wildcard."""
    if _is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return join_address(host, port)


def _is_wildcard(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host in ("", "*")


def _outgoing_host(seeds: Sequence[str], family: socket.AddressFamily) -> str:
    """Guess this machine's address. A member later confirms or corrects it (`meshnode.cluster.relay.monitor`)."""
    for target in (*seeds, ANY_HOST):
        with socket.socket(family, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
            probe.connect(split_address(target))
            # Debian resolves a machine's own name to 127.0.1.1, and that name may be among the seeds.
            if not is_loopback(host := str(probe.getsockname()[0]).removeprefix("::ffff:")):
                return host
    # No route to a seed and no default route: use the first interface.
    return next(_interface_addresses(family), "::1" if family is socket.AF_INET6 else "127.0.0.1")


def _interface_addresses(family: socket.AddressFamily) -> Iterator[str]:
    """Yield this machine's addresses in interface order, except loopback and link-local."""
    for addresses in psutil.net_if_addrs().values():
        for one in addresses:
            if one.family == family:
                ip = ipaddress.ip_address(one.address.partition("%")[0])
                if not ip.is_loopback and not ip.is_link_local:
                    yield str(ip)
