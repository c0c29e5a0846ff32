"""Allocates fixed ports for tests that need consecutive ports or the same port after a restart."""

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
