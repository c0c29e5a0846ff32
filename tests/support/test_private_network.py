"""No pytest worker can reach, or take, the port of another."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import private_network

TAKE_PORT = """
import os, socket, sys
address = "127.0.0.1", int(sys.argv[1])
with socket.socket() as probe:
    assert probe.connect_ex(address), "the port of the parent process is reachable"
with socket.create_server(address), socket.create_connection(address):
    print(os.geteuid(), sys.prefix)
"""


@pytest.fixture(autouse=True)
def _needs_namespaces() -> None:
    if reason := private_network.obstacle():
        assert not os.environ.get("CI"), reason
        pytest.skip(reason)


@pytest.mark.parametrize("user", [None, 1000], ids=["this user", "without root"])
def test_a_port_in_use_outside_is_closed_and_free(user: int | None) -> None:
    unprivileged = () if user is None else ("unshare", f"--map-user={user}", f"--map-group={user}")
    if unprivileged and subprocess.run([*unprivileged, "true"], capture_output=True).returncode:
        pytest.skip("no user namespaces")
    with socket.create_server(("127.0.0.1", 0)) as held:
        command = [*unprivileged, *private_network.COMMAND, "-c", TAKE_PORT, str(held.getsockname()[1])]
        done = subprocess.run(command, capture_output=True, text=True)
    assert (done.stderr, done.stdout.strip()) == ("", f"{user or os.geteuid()} {sys.prefix}")


def test_the_socket_of_a_worker_is_not_in_the_network_of_its_controller() -> None:
    with socket.create_server(("127.0.0.1", 0)) as held:
        inode = str(os.fstat(held.fileno()).st_ino)
        ours, parents = (Path(f"/proc/{pid}/net/tcp").read_text().split() for pid in (os.getpid(), os.getppid()))
    assert inode in ours
    assert inode not in parents or "PYTEST_XDIST_WORKER" not in os.environ
