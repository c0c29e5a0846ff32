"""Kills a worker's descendants that left its process group, such as browsers and daemons.

They are found by a marker in their environment, as in Jenkins; a process that clears its environment escapes. This also
runs as a script after the node dies, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

VARIABLE = "_MESHNODE_WORKER"  # a MESHNODE_ prefix would be parsed as a setting
_PASSES = 10  # processes may fork during a pass


def kill_marked(mark: str) -> int:
    """Kill every process whose marker starts with this one, and return the count. Does nothing without /proc."""
    wanted = f"{VARIABLE}={mark}".encode()
    killed = 0
    for _ in range(_PASSES):
        found = [pid for pid in _processes() if _has_marker(pid, wanted)]
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        killed += len(found)
        if not found:
            break
    return killed


def _processes() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdecimal() and int(name) != os.getpid()]
    except OSError:
        return []


def _has_marker(pid: int, wanted: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return any(entry.startswith(wanted) for entry in file.read().split(b"\0"))
    except OSError:  # another user's, or it has ended
        return False


if __name__ == "__main__":
    kill_marked(sys.argv[1])
