"""Who has a run under way: a process, and its last sign of life. Both stand in the run's summary meanwhile."""

from __future__ import annotations

import hashlib
import os
import time
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec

from meshnode.core.host.node_registry import is_running, process_start

WHO = "run_by"


class RunBy(msgspec.Struct, frozen=True):
    """`place`: where process ids mean the same. `at`: seconds since 1970, by that machine's clock."""

    place: str
    pid: int
    started: str | None
    at: float

    @property
    def is_here(self) -> bool:
        """Whether the process can be looked up from this one."""
        return self.place == _place()

    @property
    def is_alive(self) -> bool:
        """Whether it still runs; only of one that is here."""
        return is_running(self.pid, self.started)

    @property
    def is_us(self) -> bool:
        """Whether it is this process."""
        return self.is_here and (self.pid, self.started) == (os.getpid(), _started(os.getpid()))


def run_by_us() -> dict[str, Any]:
    """The summary of a run that this process has under way."""
    pid = os.getpid()
    return {WHO: msgspec.to_builtins(RunBy(_place(), pid, _started(pid), time.time()))}


def run_by(summary: dict[str, Any] | None) -> RunBy | None:
    """Who has the run with this summary under way; None if it ended, or an earlier release began it."""
    try:
        return msgspec.convert((summary or {}).get(WHO), RunBy | None)
    except msgspec.ValidationError:
        return None


@lru_cache(maxsize=1)
def _started(pid: int) -> str | None:
    return process_start(pid)


@lru_cache(maxsize=1)
def _place() -> str:
    """This boot of this machine, and in it this container."""
    try:
        known = Path("/proc/sys/kernel/random/boot_id").read_text() + os.readlink("/proc/self/ns/pid")
    except OSError:
        known = os.uname().nodename
    return hashlib.sha256(known.encode()).hexdigest()[:16]
