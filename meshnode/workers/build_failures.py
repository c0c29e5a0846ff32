"""Tracks the programs that fail to build on this host."""

from __future__ import annotations

from collections.abc import Callable

from meshnode.core.logs import get_logger
from meshnode.workers.protocol import Task

log = get_logger("meshnode.workers")


class BuildFailures:
    """The failures without a state, or with the promoted one. With any other, the caller's state may be at fault.

    promoted(program): its promoted state, as tasks have it. is_logged: also log them; the caller gets them either way.
    """

    def __init__(self) -> None:
        self.promoted: Callable[[str], bytes | None] = lambda _: None
        self.is_logged = True
        self._failures: dict[str, tuple[bytes | None, str]] = {}

    def errors(self) -> dict[str, str]:
        """Return the errors by program."""
        return {name: why for name, (state, why) in self._failures.items() if self._is_default(name, state)}

    def record(self, task: Task, why: str) -> None:
        """Record that the task's program failed to build."""
        if not self._is_default(task.program, task.state):
            return
        if self.is_logged and task.program not in self._failures:
            log.warning(f"{task.program!r} can't be built here, so only other nodes can run it", error=why)
        self._failures[task.program] = task.state, why

    def built(self, task: Task) -> None:
        """Record that the task's program was built."""
        if task.program in self._failures and self._failures[task.program][0] in (None, task.state):
            del self._failures[task.program]

    def clear(self) -> None:
        """Forget all failures."""
        self._failures.clear()

    def _is_default(self, program: str, state: bytes | None) -> bool:
        return state is None or state == self.promoted(program)
