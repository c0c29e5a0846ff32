"""Parses and formats HOST:PORT addresses."""

from __future__ import annotations

import errno
import socket

from meshnode.errors import ConfigError

BASE_PORT = 7700


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[ipv6]:port" into (host, port). Raises ConfigError."""
    if "://" in address:
        authority = address.partition("://")[2].partition("/")[0]
        raise ConfigError(f"{address!r} is not HOST:PORT; omit the scheme and path: {authority}")
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f"{address!r} is not HOST:PORT; for example: host-a:{BASE_PORT}")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"{address!r} is not HOST:PORT; put an IPv6 address in brackets: [{host}]:{port}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    """Return "host:port", with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def has_port(address: str) -> bool:
    """Return whether the address includes a port. An IPv6 address with a port must be in brackets."""
    return address.count(":") == 1 or "]:" in address


def is_local_address(host: str) -> bool:
    """Return whether an IP address belongs to this machine and can be bound."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True
