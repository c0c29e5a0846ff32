"""Allocates fixed ports for tests that need consecutive ports, a silent seed, or the same port after a restart.

Each pytest worker has its own blocks, also where `tests.support.private_network` is unavailable.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
from collections.abc import Iterator

HOST = "127.0.0.1"
#: Gossip, four channels and HTTP.
PORTS = 6
#: Below the ephemeral port range.
_FIRST, _LAST = 10_000, 32_000


def _bases() -> Iterator[int]:
    worker = os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")
    count = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    mine = range(_FIRST + int(worker) * PORTS, _LAST - PORTS, count * PORTS)
    yield from random.Random().sample(mine, len(mine))  # unseeded, so that concurrent test runs differ


_ours = _bases()


def free_base() -> int:
    """Return the first of six consecutive free UDP and TCP ports, unique within the test run."""
    for base in _ours:
        with contextlib.ExitStack() as stack:
            try:
                for port in range(base, base + PORTS):
                    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                        stack.enter_context(socket.socket(type=kind)).bind((HOST, port))
            except OSError:
                continue
            return base
    raise AssertionError("no six free ports in a row")


@contextlib.contextmanager
def silent_seed(kind: socket.SocketKind = socket.SOCK_DGRAM) -> Iterator[tuple[socket.socket, str]]:
    """Yield a socket that never responds, and its address. The ports that a failed join probes next are closed."""
    port = free_base()
    with socket.socket(type=kind) as seed:
        seed.bind((HOST, port))
        if kind == socket.SOCK_STREAM:
            seed.listen()
        yield seed, f"{HOST}:{port}"
