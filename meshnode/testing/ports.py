"""Reserves ports that a local cluster's node keeps across restarts."""

from __future__ import annotations

import secrets
import socket
from contextlib import ExitStack, suppress

from meshnode.errors import ConfigError

_NODE_PORTS = 6  # gossip, four channels and HTTP
# Below the ephemeral range, where any outgoing connection could take a killed node's port.
_BASES = range(10_000, 20_000, 10)
_ATTEMPTS = 200


def reserve_ports(stack: ExitStack, preferred: int | None = None) -> int:
    """Return a free base port. The port after the node's stays bound on `stack`, which keeps other clusters away."""
    candidates = [secrets.choice(_BASES) for _ in range(_ATTEMPTS)]
    for base in filter(None, [preferred, *candidates]):
        with suppress(OSError, OverflowError), ExitStack() as lock:
            lock.enter_context(socket.socket()).bind(("127.0.0.1", base + _NODE_PORTS))
            with socket.socket(type=socket.SOCK_DGRAM) as gossip:
                gossip.bind(("127.0.0.1", base))
            for port in range(base, base + _NODE_PORTS):
                socket.create_server(("127.0.0.1", port)).close()
            stack.push(lock.pop_all())
            return base
    raise ConfigError(f"found no free loopback ports from {_BASES.start} to {_BASES.stop}; close other clusters")
