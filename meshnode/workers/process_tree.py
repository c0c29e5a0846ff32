"""Kills a worker's descendants that left its process group, such as browsers and daemons.

They are found by a marker in their environment, as in Jenkins; a process that clears its environment escapes. This also
runs as a script after the node dies, so it imports nothing of meshnode.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator

VARIABLE = "_MESHNODE_WORKER"  # a MESHNODE_ prefix would be parsed as a setting
_PASSES = 10  # processes may fork during a pass


def kill_marked(mark: str) -> int:
    """Kill every process whose marker starts with this one, and return the count."""
    wanted = f"{VARIABLE}={mark}".encode()
    killed = 0
    for _ in range(_PASSES):
        found = [
            pid
            for pid, environment in _environments()
            if pid != os.getpid() and any(entry.startswith(wanted) for entry in environment)
        ]
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        killed += len(found)
        if not found:
            break
    return killed


def _environments() -> Iterator[tuple[int, list[bytes]]]:
    """Yield the id and the NAME=VALUE entries of each process whose environment is readable."""
    if not os.path.exists("/proc/self/environ"):
        yield from _environments_by_psutil()
        return
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/environ", "rb") as file:  # another user's, or gone
            yield int(name), file.read().split(b"\0")


def _environments_by_psutil() -> Iterator[tuple[int, list[bytes]]]:
    import psutil

    with contextlib.suppress(OSError, RuntimeError, psutil.Error):
        for process in psutil.process_iter(["environ"]):
            yield process.pid, [os.fsencode(f"{name}={text}") for name, text in (process.info["environ"] or {}).items()]


def open_for_writing(root: os.PathLike[str]) -> set[str]:
    """Return the files below a folder that this process's descendants have open for writing, relative to it.

    Only Linux reports how a file is open; elsewhere the set is empty.
    """
    import psutil

    paths, prefix = set(), os.path.join(root, "")
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            paths |= {one.path for one in process.open_files() if getattr(one, "mode", "r") != "r"}
    return {path.removeprefix(prefix) for path in paths if path.startswith(prefix)}


if __name__ == "__main__":
    kill_marked(sys.argv[1])
