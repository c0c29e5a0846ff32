"""Reads process state, CPU time and memory use from the kernel."""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache
from typing import Any, NamedTuple

from meshnode.core.host.system_info import from_psutil

_PR_SET_NAME = 15  # prctl(2); 15 bytes at most
_JOB = b"job "
# macOS reports a blocked process as running, so only its CPU time shows whether it makes progress.
_STATES = {"stopped": "T", "tracing-stop": "t", "disk-sleep": "D", "zombie": "Z"}
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE") if hasattr(os, "sysconf") else 4096


class WorkerProcessStats(NamedTuple):
    """state: one letter as in ps(1). cpu_ticks: user and system time so far. rss_bytes: resident memory."""

    state: str
    cpu_ticks: int
    rss_bytes: int


def read_process_stats(pid: int) -> WorkerProcessStats | None:
    """Return a process's statistics (proc_pid_stat(5), or psutil without /proc); None if it does not exist."""
    return _read(f"/proc/{pid}/stat")[1] or from_psutil(lambda psutil: _stats_of(psutil.Process(pid)))


def _stats_of(process: Any) -> WorkerProcessStats:
    with process.oneshot():
        times = process.cpu_times()
        state = _STATES.get(process.status(), "S")
        return WorkerProcessStats(state, round((times.user + times.system) * 100), process.memory_info().rss)


def read_jobs(pid: int) -> dict[int, int]:
    """Return CPU ticks by job number, for the threads named by `name_thread`. Empty without /proc."""
    ticks = {}
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return {}
    for thread in threads:
        name, stats = _read(f"/proc/{pid}/task/{thread}/stat")
        if stats is not None and name.startswith(_JOB) and name[len(_JOB) :].isdigit():
            ticks[int(name[len(_JOB) :])] = stats.cpu_ticks
    return ticks


def free_bytes() -> int | None:
    """Return the memory available to both the machine and this cgroup (v2), or None if unknown."""
    machine = _read_counters("/proc/meminfo").get("MemAvailable:")
    available = from_psutil(lambda psutil: psutil.virtual_memory().available) if machine is None else machine << 10
    free = [] if available is None else [available]
    try:
        with open("/proc/self/cgroup") as file:
            group = next((line[3:].strip() for line in file if line.startswith("0::")), "/")
        folder = f"/sys/fs/cgroup{group.rstrip('/')}"
        with open(f"{folder}/memory.max") as most, open(f"{folder}/memory.current") as taken:
            # Inactive page cache is reclaimable. "max" (no limit) raises ValueError.
            free.append(int(most.read()) - int(taken.read()) + _read_counters(f"{folder}/memory.stat")["inactive_file"])
    except (OSError, ValueError, KeyError):
        pass
    return min(free, default=None)


def name_thread(job: int) -> None:
    """Name this thread after its job, so the job can be identified even if the process hangs."""
    if sys.platform == "linux":
        _prctl()(_PR_SET_NAME, b"%s%d" % (_JOB, job))


def _read_counters(path: str) -> dict[str, int]:
    """Parse a file of "name number" lines."""
    try:
        with open(path) as file:
            return {words[0]: int(words[1]) for line in file if len(words := line.split()) > 1}
    except (OSError, ValueError):
        return {}


def _read(path: str) -> tuple[bytes, WorkerProcessStats | None]:
    try:
        with open(path, "rb") as file:
            text = file.read()
    except OSError:
        return b"", None
    # The second field is the name in brackets and may hold anything, brackets too.
    end = text.rindex(b")")
    fields = text[end + 2 :].split()
    stats = WorkerProcessStats(fields[0].decode(), int(fields[11]) + int(fields[12]), int(fields[21]) * _PAGE_BYTES)
    return text[text.index(b"(") + 1 : end], stats


@cache
def _prctl() -> Any:
    return ctypes.PyDLL(None).prctl  # too fast to be worth releasing the GIL
