"""Starts a pytest worker in a network namespace of its own, so that it shares no port with another.

Nodes take ephemeral ports, keep sending to the ports of dead peers, and probe the ports next to a silent seed. On a
shared loopback interface, any of these may belong to another worker's node.

As a script, it enters a new namespace and replaces itself with Python: `private_network.py PYTHON-ARGUMENTS…`.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import shlex
import socket
import struct
import subprocess
import sys
from pathlib import Path

_CLONE_NEWUSER, _CLONE_NEWNET = 0x10000000, 0x40000000
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
COMMAND = (sys.executable, "-IS", __file__)


def obstacle() -> str | None:
    """Return why workers cannot have private networks here, or None if they can."""
    if sys.platform != "linux":
        return "network namespaces need Linux"
    if (postgres := os.environ.get("MESHNODE_TEST_POSTGRES")) and "host=/" not in postgres:
        return "MESHNODE_TEST_POSTGRES is a TCP address; give its socket directory as ?host=/…"
    trial = subprocess.run([*COMMAND, "-ISc", ""], capture_output=True, text=True)
    return f"no network namespaces: {trial.stderr.splitlines()[-1]}" if trial.returncode else None


def interpreter() -> str:
    """Return the command line that xdist runs instead of Python."""
    return shlex.join(COMMAND)


def _enter() -> None:
    """Enter a namespace that has only a loopback interface. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    user, group = os.geteuid(), os.getegid()
    if libc.unshare(_CLONE_NEWNET):
        # Without root, a user namespace grants the capability until the next exec. The ids stay the same.
        if user == 0 or libc.unshare(_CLONE_NEWUSER | _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text)
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


if __name__ == "__main__":
    _enter()
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
