"""Tracks a node's running and recently finished evaluations for status displays."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Literal

import msgspec

from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.evaluation.results import Progress
from meshnode.evaluation.run_writer import REFUSED

KEEP_ENDED = 4
KEEP_ENDED_S = 120.0


class TrackedEvaluation(msgspec.Struct):
    """The status of one evaluation. `ended_s` is monotonic time; `why` is the failure reason."""

    number: int
    program: str
    progress: Progress | None = None
    state: Literal["running", "done", "stopped", "failed"] = "running"
    ended_s: float = 0.0
    why: str = ""


class ActiveEvaluations:
    """A node's evaluations, with lifetime `examples` and `failed` counters for metrics."""

    def __init__(self) -> None:
        self._numbers = 0
        self._running: dict[int, TrackedEvaluation] = {}
        self._ended: deque[TrackedEvaluation] = deque(maxlen=KEEP_ENDED)
        self.examples = 0
        self.failed = 0

    @contextlib.contextmanager
    def watch(self, program: str, then: Callable[[Progress], None] | None) -> Iterator[Callable[[Progress], None]]:
        """Track an evaluation. Yields a progress callback that also forwards to `then`.

        An evaluation rejected before its first row is not listed, since only its caller needs the error.
        """
        self._numbers += 1
        one = self._running[self._numbers] = TrackedEvaluation(self._numbers, program)

        def note(progress: Progress) -> None:
            before = one.progress
            self.examples += progress.done - (before.done if before else 0)
            self.failed += progress.failed - (before.failed if before else 0)
            one.progress = progress
            if then is not None:
                then(progress)

        refused = False
        try:
            yield note
        except BaseException as error:
            refused = isinstance(error, REFUSED) and not (one.progress and one.progress.done)
            one.state = "stopped" if isinstance(error, asyncio.CancelledError) else "failed"
            if isinstance(error, MeshError):
                one.why = hide_in_text(str(error))
            raise
        else:
            one.state = "done"
        finally:
            one.ended_s = time.monotonic()
            del self._running[one.number]
            if not refused:
                self._ended.append(one)

    def describe(self) -> list[dict[str, Any]]:
        """Return recent and running evaluations as dicts, oldest first."""
        since = time.monotonic() - KEEP_ENDED_S
        shown = [*(one for one in self._ended if one.ended_s > since), *self._running.values()]
        return [
            {
                "number": one.number,
                "program": one.program,
                "state": one.state,
                **(msgspec.to_builtins(one.progress) if one.progress is not None else {}),
                **({"why": one.why} if one.why else {}),
            }
            for one in sorted(shown, key=lambda one: one.number)
        ]
