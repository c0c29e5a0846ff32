"""The programs that can't be built on a host, each with why."""

from __future__ import annotations

import structlog

from meshnode.workers.protocol import Task

log = structlog.get_logger("meshnode.workers")


class Unbuilt(dict[str, str]):
    """Programs whose builder failed last, and with what.

    `is_logged`: others than the one who asks may want to know. Whoever asks gets the error anyway.
    """

    is_logged = True

    def note(self, task: Task, why: str) -> None:
        """A program was not built for this task."""
        if task.state is not None:
            return  # what is wrong may be the state that was sent
        if self.is_logged and task.program not in self:
            log.warning(f"{task.program!r} can't be built here, so only other nodes can run it", error=why)
        self[task.program] = why
