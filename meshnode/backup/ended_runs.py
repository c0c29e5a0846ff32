"""Finds the detached runs that have ended since a backup, so that restoring it neither repeats nor overwrites them.

The run store shows that a run is done. It does not tell a canceled run from an interrupted one, and knows nothing of
runs on other hosts. Those outcomes come from the state that the restore replaces, if the node still has it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from consensus.machines.runs import ACTIVE, UNFINISHED, Copy, RunRecord, RunRecords
from meshnode.detached.inputs import RESULT
from meshnode.detached.messages import LiveProgress
from meshnode.detached.restored_runs import FAILED_LATER
from meshnode.detached.stored_status import STATUS_PART, part_in, status_in
from meshnode.errors import InvalidInput, MeshError, StorageError
from meshnode.recovery import Reason
from meshnode.state.wal.disaster_recovery import replay_log
from meshnode.state.wal.epochs import RAFT
from meshnode.storage.copies import Section
from meshnode.storage.runs import Run
from meshnode.storage.sql_copies import SqlCopies


@dataclass
class SavedRun:
    """A detached run in a backup. epoch: that of its latest execution; 0 if an earlier release did not store it."""

    run: Run
    epoch: int = 0


@dataclass(frozen=True)
class EndedRuns:
    """The runs that have ended since a backup.

    records: their records with the later outcomes, by id. kept: those whose copy in this store is newer than the
    backup's. elsewhere: those whose copies are on other hosts. repeated: runs that are done, but whose copy this
    host has lost. They run again unless `meshnode.detached.restored_runs` finds another.
    """

    records: dict[str, RunRecord] = field(default_factory=dict)
    kept: set[str] = field(default_factory=set)
    elsewhere: set[str] = field(default_factory=set)
    repeated: list[str] = field(default_factory=list)


def find_ended_runs(
    records: RunRecords, saved: Mapping[str, SavedRun], store: SqlCopies, own: Copy, data_dir: Path
) -> EndedRuns:
    """Compare a backup's records and runs with a stopped node's store and state. Raises StorageError."""
    replaced = _replaced_records(data_dir)
    ended = EndedRuns()
    for record in records:
        run_id = record.run_id
        if record.status == "deleted" or (run_id not in saved and record.status not in UNFINISHED):
            continue
        later = replaced.get(run_id)
        if later is not None and later.status == "deleted":  # a restore undoes a deletion
            later = None
        is_listed = later is None or later.has_copy_in(own.store)  # any other copy may be incomplete
        outcome = _stored_outcome(record, saved.get(run_id), later, store) if is_listed else None
        if outcome is not None:
            ended.records[run_id] = outcome
            ended.kept.add(run_id)
        elif later is None or not _has_ended_since(record, later):
            continue
        elif not is_listed and all(copy.node != own.node for copy in later.copies):
            ended.records[run_id] = later
            ended.elsewhere.add(run_id)
        elif later.status == "cancelled":  # it has no newer files, as when it was still queued
            ended.records[run_id] = replace(record, status="cancelled", reason=later.reason)
        elif later.status == "done":
            ended.repeated.append(run_id)
    return ended


def _has_ended_since(record: RunRecord, later: RunRecord) -> bool:
    if later.status == "done":
        return record.status != "done" or record.score != later.score  # a retry can change the score
    return record.status in ACTIVE and later.status in ("failed", "cancelled")


def _replaced_records(data_dir: Path) -> RunRecords:
    if not (data_dir / RAFT).is_dir():
        return RunRecords()
    try:
        machine, _ = replay_log(data_dir)
    except (MeshError, OSError):  # damage may be the reason for the restore
        return RunRecords()
    return machine.runs


def _stored_outcome(
    record: RunRecord, saved: SavedRun | None, later: RunRecord | None, store: SqlCopies
) -> RunRecord | None:
    """Return the record with the outcome of the store's copy, if that has ended since the backup and is intact."""
    run_id = record.run_id
    try:
        run = store.load_run(run_id)
        status = status_in(store.read(run_id, "parts", STATUS_PART - 1))
        if run.state == "running" or (saved is not None and not _is_newer(SavedRun(run, status.epoch), saved)):
            return None
        if run.state == "done" and part_in(store.read(run_id, "parts", RESULT - 1), RESULT) is None:
            return None  # its owner stopped before it had stored the result
        _verify_copy(store, run_id)
    except InvalidInput:
        return None
    except StorageError as error:
        if error.reason in (Reason.NO_COPY, Reason.DAMAGED):
            return None
        raise
    if later is not None and later.status in (("done",) if run.state == "done" else ("failed", "cancelled")):
        return replace(record, status=later.status, reason=later.reason, done=later.done, score=later.score)
    progress = status.progress or LiveProgress()
    if run.state == "done":
        return replace(record, status="done", reason="", done=progress.done, score=progress.score)
    if run.state == "failed" and (later is None or later.status == "running"):  # as on a host that shares the store
        return replace(record, status="failed", reason=FAILED_LATER, done=progress.done, score=progress.score)
    return None


def _is_newer(stored: SavedRun, saved: SavedRun) -> bool:
    """Return whether a stored copy that has ended supersedes the backup's. Nothing but a result supersedes a result."""
    if saved.run.state == "done" and stored.run.state != "done":
        return False
    if stored.epoch != saved.epoch:
        return stored.epoch > saved.epoch
    return stored.run != saved.run


def _verify_copy(store: SqlCopies, run_id: str) -> None:
    """Read a whole copy. Raises StorageError if it is damaged."""
    sections: tuple[Section, ...] = ("parts", "rows")
    for section in sections:
        after: int | None = -1
        while after is not None:
            after = store.read(run_id, section, after).last
