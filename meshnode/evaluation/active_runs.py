"""Tracks a node's running and recently finished evaluations and optimizations, and publishes their progress."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Literal

import msgspec

from meshnode.core.live.service import LiveValues, Topic
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.evaluation.request import KIND as EVALUATION
from meshnode.evaluation.results import Progress
from meshnode.evaluation.run_writer import REFUSED

KEEP_ENDED = 4
KEEP_ENDED_S = 120.0
MAX_PUBLISHED = 16
RUNS: Topic[list[dict[str, Any]]] = Topic("mesh.runs", list[dict[str, Any]], is_shared=True)
_UNBOUNDED_FIELDS = ("nodes", "trials", "instruction_diffs")


class TrackedEvaluation(msgspec.Struct):
    """The status of one evaluation. `ended_s` is monotonic time; `why` is the failure reason."""

    number: int
    program: str
    kind: str
    progress: msgspec.Struct | None = None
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
        self._changed: Callable[[], None] = lambda: None

    def publish(self, live: LiveValues) -> None:
        """Publish the runs' progress to the nodes that watch `RUNS`."""

        def read() -> list[dict[str, Any]] | None:
            return [
                summarize_run(_described(one) | {"kind": one.kind}) for one in self._shown()[-MAX_PUBLISHED:]
            ] or None

        self._changed = live.provide(RUNS, read).changed

    @contextlib.contextmanager
    def watch[P: msgspec.Struct](
        self, program: str, then: Callable[[P], None] | None, kind: str = EVALUATION
    ) -> Iterator[Callable[[P], None]]:
        """Track a run. Yields a progress callback that also forwards to `then`.

        An evaluation rejected before its first row is not listed, since only its caller needs the error.
        """
        self._numbers += 1
        one = self._running[self._numbers] = TrackedEvaluation(self._numbers, program, kind)
        self._changed()

        def note(progress: P) -> None:
            before, one.progress = one.progress, progress
            if isinstance(progress, Progress):
                self.examples += progress.done - getattr(before, "done", 0)
                self.failed += progress.failed - getattr(before, "failed", 0)
            self._changed()
            if then is not None:
                then(progress)

        refused = False
        try:
            yield note
        except BaseException as error:
            refused = isinstance(error, REFUSED) and not getattr(one.progress, "done", 0)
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
            self._changed()

    def describe(self) -> list[dict[str, Any]]:
        """Return recent and running evaluations as dicts, oldest first."""
        return [_described(one) for one in self._shown() if one.kind == EVALUATION]

    def _shown(self) -> list[TrackedEvaluation]:
        since = time.monotonic() - KEEP_ENDED_S
        shown = [*(one for one in self._ended if one.ended_s > since), *self._running.values()]
        return sorted(shown, key=lambda one: one.number)


async def wait_for_end(live: LiveValues, run_id: str, timeout_s: float) -> bool:
    """Wait until a run that some node reports as running no longer is. Return False on timeout."""
    coordinators: set[str] = set()
    ended = asyncio.Event()

    def on_runs(node_id: str, runs: list[dict[str, Any]] | None) -> None:
        if any(one.get("run") == run_id and one.get("state") == "running" for one in runs or ()):
            coordinators.add(node_id)
        elif node_id in coordinators:
            ended.set()

    stop = live.watch(RUNS, on_runs)
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ended.wait(), timeout_s)
    finally:
        stop()
    return ended.is_set()


def summarize_run(described: dict[str, Any]) -> dict[str, Any]:
    """Return a run's description without the fields that grow with the mesh or the run."""
    fields = {name: value for name, value in described.items() if name not in _UNBOUNDED_FIELDS}
    total = described.get("total", described.get("budget"))  # an optimization counts trials
    return {"kind": EVALUATION, **fields, "total": total, "node_count": len(described.get("nodes", ()))}


def _described(one: TrackedEvaluation) -> dict[str, Any]:
    return {
        "number": one.number,
        "program": one.program,
        "state": one.state,
        **(msgspec.to_builtins(one.progress) if one.progress is not None else {}),
        **({"why": one.why} if one.why else {}),
    }
