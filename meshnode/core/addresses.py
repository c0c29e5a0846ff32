"""Parses and formats HOST:PORT addresses, and checks whether they belong to this machine."""

from __future__ import annotations

import errno
import ipaddress
import socket
from functools import lru_cache

from meshnode.errors import ConfigError

BASE_PORT = 7700
#: Used to find the default route. TEST-NET-1 (RFC 5737) is only looked up in the routing table; nothing is sent to it.
ANY_HOST = "192.0.2.1:9"
#: Ends the address of an outbound-only member, which cannot be dialed (`meshnode.cluster.relay.routes`).
VIRTUAL_SUFFIX = f".invalid:{BASE_PORT}"


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[ipv6]:port" into (host, port). Raises ConfigError."""
    if "://" in address:
        authority = address.partition("://")[2].partition("/")[0]
        raise ConfigError(f"{address!r} is not HOST:PORT; omit the scheme and path: {authority}")
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f"{address!r} is not HOST:PORT; for example: host-a:{BASE_PORT}")
    if len(host.split()) > 1:
        raise ConfigError(f"{address!r} is not HOST:PORT; separate several addresses with commas")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"{address!r} is not HOST:PORT; put an IPv6 address in brackets: [{host}]:{port}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    """Return "host:port", with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def has_port(address: str) -> bool:
    """Return whether the address includes a port. An IPv6 address with a port must be in brackets."""
    return address.count(":") == 1 or "]:" in address


def is_virtual(address: str) -> bool:
    """Return whether "host:port" stands for a route through a relay."""
    return address.endswith(VIRTUAL_SUFFIX)


def is_local_address(host: str) -> bool:
    """Return whether an IP address belongs to this machine and can be bound."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True


@lru_cache(256)  # called for each HTTP request
def is_ip(host: str) -> bool:
    """Return whether a host is an IP address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_own_ip(host: str) -> bool:
    """Return whether a host is an IP address of this machine. Names are not resolved."""
    return is_ip(host) and is_local_address(host)


def is_loopback(host: str) -> bool:
    """Return whether a host is reachable only from this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]").partition("%")[0]).is_loopback
    except ValueError:
        return host == "localhost"


def source_host(address: str) -> str | None:
    """Return the local address that the routing table picks for "ip:port". None for a name, or without a route."""
    host, port = split_address(address)
    if not is_ip(host):
        return None
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
            return str(probe.getsockname()[0])
    except OSError:
        return None
