"""Selects the runs that `meshnode runs prune` deletes."""

from __future__ import annotations

import time
from collections.abc import Mapping

from meshnode.storage.run_liveness import may_be_active
from meshnode.storage.runs import Run, Runs

EVERY_RUN = 1_000_000


def runs_to_prune(
    runs: Runs,
    *,
    older_than_s: float | None = None,
    max_bytes: int | None = None,
    statuses: Mapping[str, str] | None = None,
) -> list[tuple[Run, int]]:
    """Select the ended runs older than `older_than_s`, then the oldest until the rest fit in `max_bytes`.

    statuses: those of detached runs, by id. Without one, a stopped copy may be of a paused run, and stays.
    Returns (run, size in bytes) pairs, oldest first.
    """
    now = time.time()
    ended = [run for run in runs.list_runs(limit=EVERY_RUN) if _has_ended(run, statuses or {})]
    sizes = runs.sizes([run.run_id for run in reversed(ended)])
    remaining_bytes = sum(sizes.values())
    selected: list[tuple[Run, int]] = []
    for run in reversed(ended):
        is_too_old = older_than_s is not None and now - run.created > older_than_s
        if is_too_old or (max_bytes is not None and remaining_bytes > max_bytes):
            remaining_bytes -= sizes[run.run_id]
            selected.append((run, sizes[run.run_id]))
    return selected


def _has_ended(run: Run, statuses: Mapping[str, str]) -> bool:
    if run.settings.get("detached"):
        return statuses.get(run.run_id, run.state) in ("done", "failed", "cancelled")
    return not may_be_active(run)
