"""Facts about this machine. Linux provides them in /proc; psutil provides them elsewhere, as on macOS."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")


def from_psutil(read: Callable[[Any], T]) -> T | None:
    """Return `read(psutil)`, or None if the platform or the process does not provide the value."""
    try:
        import psutil  # only on demand: it costs memory in every node and worker
    except (ImportError, OSError):  # it rejects platforms that it does not know
        return None
    try:
        return read(psutil)
    except (psutil.Error, OSError, AttributeError, NotImplementedError, RuntimeError):
        return None


def boot_id() -> str:
    """Return a value that changes when the machine restarts, or "" if there is none.

    Without /proc it is derived from the boot time, so it also changes when the clock is stepped.
    """
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        booted = from_psutil(lambda psutil: psutil.boot_time())
        return "" if booted is None else f"{os.uname().nodename} {booted:.0f}"


def pid_scope(separator: str = " ") -> str:
    """Identify the scope in which process ids are valid: this boot and PID namespace, or else this host."""
    try:
        namespace = os.readlink("/proc/self/ns/pid")
    except OSError:
        return os.uname().nodename
    return f"{boot_id()}{separator}{namespace}"


def working_directory(pid: int) -> str | None:
    """Return a process's working directory, or None if it cannot be read."""
    try:
        return os.readlink(f"/proc/{pid}/cwd")
    except OSError:
        return from_psutil(lambda psutil: str(psutil.Process(pid).cwd()))


def resident_bytes() -> int:
    """Return this process's resident memory, or 0 if it is unknown."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (OSError, ValueError, IndexError):
        return from_psutil(lambda psutil: int(psutil.Process().memory_info().rss)) or 0
