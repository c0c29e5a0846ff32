"""Removes a test cluster whose test process has ended without closing it.

This file also runs as a script beside each cluster, so it imports nothing of meshnode. PR_SET_PDEATHSIG would not do:
it fires when the starting thread ends, exists only on Linux, and removes neither containers nor files.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress

import psutil

MARKER = "_MESHNODE_CLUSTER"  # the cluster's directory, in the environment of its processes
_STOP_S = 3.0
_POLL_S = 0.1


class Reaper:
    """The process that cleans up after this one. label: that of the cluster's containers and network, if any."""

    def __init__(self, directory: str, label: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__, str(os.getpid()), directory, label],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def close(self) -> None:
        """Stop the process without removing anything."""
        self._process.kill()
        self._process.communicate()


def stop_processes(directory: str) -> None:
    """Stop a cluster's processes, even paused ones. Parents go first, so that nodes end their workers and jobs."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        marked = _marked(directory)
        for process in marked:
            with suppress(psutil.Error):
                process.resume()
                if all(process.info["ppid"] != other.pid for other in marked):
                    process.send_signal(number)
        deadline = time.monotonic() + _STOP_S
        while _marked(directory) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
    for process in _marked(directory):
        with suppress(psutil.Error):
            process.kill()


def _marked(directory: str) -> list[psutil.Process]:
    processes = psutil.process_iter(["environ", "ppid"])
    return [one for one in processes if (one.info["environ"] or {}).get(MARKER) == directory]


def _remove_containers(label: str) -> None:
    for listing, removal in (("ps --all", "rm --force --volumes"), ("network ls", "network rm")):
        command = ["docker", *listing.split(), "--quiet", "--filter", f"label={label}"]
        if ids := subprocess.run(command, capture_output=True, text=True, check=False).stdout.split():
            subprocess.run(["docker", *removal.split(), *ids], check=False)  # noqa: S607 - found on PATH


def _main(owner_pid: str, directory: str, label: str) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a runner may signal the whole process tree
    # The pipe alone is not enough, because a forked child of the owner keeps it open.
    while os.getppid() == int(owner_pid) and not select.select([sys.stdin], [], [], _POLL_S)[0]:
        pass
    stop_processes(directory)
    shutil.rmtree(directory, ignore_errors=True)
    if label:
        _remove_containers(label)
        time.sleep(_STOP_S)  # the engine may still have been creating one
        _remove_containers(label)


if __name__ == "__main__":
    _main(*sys.argv[1:])
