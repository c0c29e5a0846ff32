"""Determines whether an unfinished run is still running or was interrupted.

On the same machine, its process is looked up. Elsewhere only the heartbeat's age is reported, since that machine may be
asleep. Runs from earlier releases have no liveness data.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.run_warnings import RunWarnings
from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput, StorageError
from meshnode.storage.run_owner import run_by, run_by_us
from meshnode.storage.runs import Run, RunWriter, is_managed_by_mesh

EVERY_S = 60.0
PROGRESS_EVERY_S = 2.0
SILENT_S = 300.0  # allows for late heartbeats and clock skew
DEAD_S = 24 * 3600.0  # an older run that is not known to be running is presumed dead

INTERRUPTED = "interrupted"
PROGRESS = "progress"  # the summary key for an unfinished run's latest progress report
MESH_STATUS = "mesh_status"  # the summary key under which a node reports a detached run's replicated status


def run_status(run: Run) -> str:
    """Return a run's status for display.

    One of "running", "done", "stopped", "failed", "interrupted", "silent for 3 hours", or "not ended" (no liveness
    data).
    """
    if status := (run.summary or {}).get(MESH_STATUS):
        return str(status)
    if run.state != "running":
        return run.state
    if (owner := run_by(run.summary)) is None:
        return "not ended"
    if owner.is_here:
        return "running" if owner.is_alive else INTERRUPTED
    silent_s = time.time() - owner.at
    return "running" if silent_s < SILENT_S else f"silent for {_format_duration(silent_s)}"


def may_be_active(run: Run) -> bool:
    """Return whether a process may still be writing to the run."""
    return run.state == "running" and (run_status(run) == "running" or time.time() - run.created <= DEAD_S)


def resume_hint(run: Run) -> str | None:
    """Return instructions for resuming an interrupted run, or None if it ended or is running."""
    if run.state != "running" or run_status(run) == "running" or run.settings.get("detached"):
        return None
    return how_to_resume(run)


def how_to_resume(run: Run) -> str:
    """Return instructions for resuming an unfinished run that is not detached."""
    if run.kind == "dspy":
        return f"run the same code again, with session(run={run.run_id!r})"
    if run.kind == "job":
        return f"start it again, with --reuse {run.run_id}"
    return f"run the same command again, with --resume {run.run_id}"


def claim_run(runs: RunWriter, run_id: str, details: Mapping[str, Any] | None = None) -> None:
    """Mark a run as owned by this process, and refresh its heartbeat. details: the rest of its summary."""
    if not getattr(runs, "is_fenced", False) and is_managed_by_mesh(runs.load_run(run_id)):
        raise InvalidInput(f"run {run_id} is detached; use `meshnode runs resume {run_id}`, which has --retry-failed")
    runs.end_run(run_id, "running", run_by_us() | dict(details or {}))


class RunHeartbeat:
    """Refreshes a run's heartbeat every minute, and sooner with new progress or warnings, until `end` is called."""

    def __init__(self, runs: RunWriter, run_id: str, warnings: RunWarnings | None = None) -> None:
        self._runs = runs
        self._warnings = warnings or RunWarnings()
        self._stored_warnings: dict[str, list[str]] = {}
        self._writing = threading.Lock()
        self._run_id = run_id
        self._ended = threading.Event()
        self._is_due = threading.Event()
        self._warnings.on_change = self._is_due.set
        self._progress: msgspec.Struct | None = None
        self._thread = threading.Thread(target=self._beat, name="run heartbeat", daemon=True)
        self._thread.start()

    def report(self, progress: msgspec.Struct) -> None:
        """Store a progress report for the dashboard soon, unless a later one replaces it. Does not block."""
        self._progress = progress
        self._is_due.set()

    def store_warnings(self) -> None:
        """Store any new warnings now. Blocks."""
        if self._warnings.to_summary() != self._stored_warnings:
            self._refresh()

    def end(self) -> None:
        """Stop the heartbeat and wait for its thread."""
        self._ended.set()
        self._is_due.set()
        self._thread.join()

    def _beat(self) -> None:
        while not self._ended.wait(PROGRESS_EVERY_S if self._is_due.wait(EVERY_S) else 0):
            self._is_due.clear()
            if self._ended.is_set() or not self._refresh():
                return

    def _refresh(self) -> bool:
        """Store the summary, and return whether the run still belongs to this process."""
        with self._writing:
            warnings = self._warnings.to_summary()
            progress = {} if self._progress is None else {PROGRESS: msgspec.to_builtins(self._progress)}
            try:
                run = self._runs.load_run(self._run_id)
                owner = run_by(run.summary)
                if run.state != "running" or owner is None or not owner.is_current_process:
                    return False  # another process resumed it while this machine slept
                claim_run(self._runs, self._run_id, progress | warnings)
            except StorageError:
                return True  # the row writer reports storage errors
            except InvalidInput:
                return False  # it was deleted
            self._stored_warnings = warnings
            return True


def _format_duration(seconds: float) -> str:
    sizes = ((86400, "day"), (3600, "hour"), (60, "minute"))
    size, unit = next((one for one in sizes if seconds >= one[0]), sizes[-1])
    count = int(seconds // size)
    return counted(count, unit)
