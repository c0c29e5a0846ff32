"""The owning process and last heartbeat of an active run, stored in the run's summary."""

from __future__ import annotations

import hashlib
import os
import time
from functools import lru_cache
from typing import Any

import msgspec

from meshnode.core.host.node_registry import is_running, process_start
from meshnode.core.host.system_info import pid_scope

OWNER_KEY = "run_by"


class RunOwner(msgspec.Struct, frozen=True):
    """A run's owner. `place` identifies its PID namespace; `at` is the heartbeat's Unix time on that machine."""

    place: str
    pid: int
    started: str | None
    at: float

    @property
    def is_here(self) -> bool:
        """Whether the process can be looked up from this one."""
        return self.place == _pid_namespace_id()

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running. Only valid if `is_here`."""
        return is_running(self.pid, self.started)

    @property
    def is_current_process(self) -> bool:
        """Whether the owner is the current process."""
        return self.is_here and (self.pid, self.started) == (os.getpid(), _started(os.getpid()))


def run_by_us() -> dict[str, Any]:
    """Return a summary that marks this process as the run's owner."""
    pid = os.getpid()
    return {OWNER_KEY: msgspec.to_builtins(RunOwner(_pid_namespace_id(), pid, _started(pid), time.time()))}


def run_by(summary: dict[str, Any] | None) -> RunOwner | None:
    """Return the owner in a summary, or None if the run ended or is from an earlier release."""
    try:
        return msgspec.convert((summary or {}).get(OWNER_KEY), RunOwner | None)
    except msgspec.ValidationError:
        return None


@lru_cache(maxsize=1)
def _started(pid: int) -> str | None:
    return process_start(pid)


@lru_cache(maxsize=1)
def _pid_namespace_id() -> str:
    """Identify this machine's current boot and PID namespace."""
    return hashlib.sha256(pid_scope("\n").encode()).hexdigest()[:16]
