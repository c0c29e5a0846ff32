"""Tracks the programs that fail to build on this host."""

from __future__ import annotations

from meshnode.core.logs import get_logger
from meshnode.workers.protocol import Task

log = get_logger("meshnode.workers")


class BuildFailures(dict[str, str]):
    """Build errors by program name. `is_logged`: also log them; the caller gets the error either way."""

    is_logged = True

    def record(self, task: Task, why: str) -> None:
        """Record that the task's program failed to build."""
        if task.state is not None:
            return  # the caller's state may be at fault
        if self.is_logged and task.program not in self:
            log.warning(f"{task.program!r} can't be built here, so only other nodes can run it", error=why)
        self[task.program] = why
