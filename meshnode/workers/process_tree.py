"""Finds and ends what a worker has started, wherever it went: a browser in a session of its own, a daemon.

Killing a worker's process group reaches all that stayed in it. What left it still has the environment it was started
with, and there the pool put a mark for each worker. (Jenkins finds what a build left behind in the same way.) Who both
left and cleared its environment is not found. Run as a script, this does it for a whole pool whose node is dead; so it
imports nothing but the standard library.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

VARIABLE = "_MESHNODE_WORKER"  # with MESHNODE_ before it, it would be a setting
_PASSES = 10  # what is killed may have started more meanwhile


def end_marked(mark: str) -> int:
    """Kill every process whose mark begins with this one; returns how many. Nothing happens where there is no /proc."""
    wanted = f"{VARIABLE}={mark}".encode()
    killed = 0
    for _ in range(_PASSES):
        found = [pid for pid in _processes() if _bears(pid, wanted)]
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


def _bears(pid: int, wanted: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return any(entry.startswith(wanted) for entry in file.read().split(b"\0"))
    except OSError:  # another user's, or it has ended
        return False


if __name__ == "__main__":
    end_marked(sys.argv[1])
