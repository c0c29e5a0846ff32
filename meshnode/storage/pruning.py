"""Retention limits for runs; the oldest are deleted first.

Autosaved runs (marked `AUTOSAVED` in their settings) are pruned automatically by age and total size. Explicitly saved
runs stay until the user prunes them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from meshnode.storage.run_liveness import may_be_active
from meshnode.storage.runs import Run, Runs

AUTOSAVED = "kept_unasked"  # a setting's name
MAX_AGE_S = 90 * 24 * 3600.0
MAX_BYTES = 1 << 30
EVERY_RUN = 1_000_000


def prune(
    runs: Runs,
    *,
    older_than_s: float | None = None,
    max_bytes: int | None = None,
    may_go: Callable[[Run], bool] | None = None,
    dry: bool = False,
    statuses: Mapping[str, str] | None = None,
) -> list[tuple[Run, int]]:
    """Delete runs older than `older_than_s`, then the oldest until the rest fit in `max_bytes`.

    may_go: selects the runs to consider; None for all. dry: report without deleting. Active runs are never deleted.
    statuses: those of detached runs, by id. Without one, a stopped copy may be of a paused run, and stays.
    Returns (run, size in bytes) pairs, oldest first.
    """
    now = time.time()
    if max_bytes is not None and (everything := runs.size_of_all()) is not None and everything <= max_bytes:
        max_bytes = None  # all of it fits: nothing needs to be measured
    before: float | None = None
    if max_bytes is None:
        if older_than_s is None:
            return []
        before = now - older_than_s  # called after every evaluation, so avoid loading newer runs
    ended = [run for run in runs.list_runs(limit=EVERY_RUN, before=before) if _has_ended(run, statuses or {})]
    oldest_first = [run for run in reversed(ended) if may_go is None or may_go(run)]
    sizes = runs.sizes([run.run_id for run in oldest_first])
    left = sum(sizes.values())
    gone: list[tuple[Run, int]] = []
    for run in oldest_first:
        too_old = older_than_s is not None and now - run.created > older_than_s
        if not too_old and (max_bytes is None or left <= max_bytes):
            continue
        left -= sizes[run.run_id]
        gone.append((run, sizes[run.run_id]))
        if not dry:
            runs.delete_run(run.run_id)
    return gone


def _has_ended(run: Run, statuses: Mapping[str, str]) -> bool:
    if run.settings.get("detached"):
        return statuses.get(run.run_id, run.state) in ("done", "failed", "cancelled")
    return not may_be_active(run)


def prune_autosaved(runs: Runs) -> None:
    """Apply the retention limits to autosaved runs."""
    prune(runs, older_than_s=MAX_AGE_S, max_bytes=MAX_BYTES, may_go=lambda run: bool(run.settings.get(AUTOSAVED)))
