"""The supervisor's record of a worker process, and of the position in the pool that it fills."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from typing import Any

from meshnode.workers.hosts import Worker
from meshnode.workers.protocol import Ready


@dataclass(slots=True, eq=False)
class WorkerPosition:
    """A position in the pool, filled by successive workers.

    worker: the latest one. failures: consecutive idle exits or failed starts. start_error: why it last failed.
    """

    number: int
    worker: str = ""
    failures: int = 0
    start_error: str = ""
    gave_up: str = ""  # the error, while in a crash loop
    retry: asyncio.TimerHandle | None = None


@dataclass(slots=True, eq=False)
class SupervisedWorker:
    """A worker and its supervision state."""

    place: WorkerPosition
    worker: Worker
    ready: asyncio.Future[Ready]
    started_at: float
    last_contact_at: float
    pinged_at: float = -math.inf
    disturbed_at: float | None = None  # time of the first unanswered interrupt
    cpu_ticks: int = -1
    serving: bool = False  # handed to the pool
    retiring: bool = False
    stuck: set[int] = field(default_factory=set)  # its jobs that can't be stopped
    stuck_at: float = 0.0  # when the first job got stuck
    built: set[tuple[str, bytes | None]] = field(default_factory=set)  # programs it has run, with their states
    kill_reason: str = ""  # why we killed it
    innocent: frozenset[int] | None = None  # jobs known not to have caused the kill

    @property
    def name(self) -> str:
        """The worker's name, unique in its pool."""
        return self.worker.name

    @property
    def version(self) -> str:
        """The loaded app version; empty if unknown."""
        return self.ready.result().version if self.is_up else ""

    @property
    def is_up(self) -> bool:
        """Whether the worker has loaded the app."""
        return self.ready.done() and not self.ready.cancelled() and self.ready.exception() is None

    def describe(self, busy: int | None, now: float) -> dict[str, Any]:
        """Return the worker's status. busy: the number of its tasks; None if it is not assigned any yet."""
        stats = self.worker.read_stats()
        if self.retiring:
            state = "retiring"
        elif busy is not None:
            state = "ready"
        else:
            state = "starting"
        return {
            "name": self.name,
            "pid": self.worker.pid,
            "state": state,
            "busy": busy or 0,
            "rss_bytes": stats.rss_bytes if stats is not None else None,
            "age_s": round(now - self.started_at, 3),
            "silent_s": round(now - self.last_contact_at, 3),
        }
