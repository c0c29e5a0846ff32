"""Grants a host's job slots, oldest job first. No I/O and no clock."""

from __future__ import annotations

import math

WAITING_S = 3.0  # a job that stops asking loses its position
RESERVED_S = 30.0  # time for a job's files to arrive


class JobSlots:
    """The slots of one host. Jobs that wait anywhere in the mesh poll `reserve`."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._taken: dict[str, float] = {}  # until when
        self._waiting: dict[str, tuple[int, float]] = {}  # time of creation, and of the last poll

    def reserve(self, run_id: str, created_ms: int, now: float) -> bool:
        """Return whether the job has a slot, which it must occupy within `RESERVED_S`."""
        self._taken = {run: until for run, until in self._taken.items() if until > now}
        self._waiting = {run: entry for run, entry in self._waiting.items() if now - entry[1] < WAITING_S}
        if run_id not in self._taken:
            self._waiting[run_id] = created_ms, now
            ahead = sum((created, run) < (created_ms, run_id) for run, (created, _) in self._waiting.items())
            if len(self._taken) + ahead >= self._capacity:
                return False
            del self._waiting[run_id]
            self._taken[run_id] = now + RESERVED_S
        return True

    def occupy(self, run_id: str) -> None:
        """Keep a reserved slot until it is released."""
        self._taken[run_id] = math.inf

    def release(self, run_id: str) -> None:
        """Free a job's slot."""
        self._taken.pop(run_id, None)
