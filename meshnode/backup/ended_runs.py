"""Finds the detached runs that have ended since a backup, so that restoring it neither repeats nor overwrites them.

The run store shows that a run is done. It does not tell a canceled run from an interrupted one, and knows nothing of
runs on other hosts. Those outcomes come from the state that the restore replaces, if the node still has it. Any other
run waits for the hosts of its other copies; see `meshnode.detached.restored_runs`.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass, field

from msgspec.structs import replace

from consensus.machines.runs import ACTIVE, UNFINISHED, Copy, RunRecord, RunRecords
from meshnode.backup.later_states import LaterStates
from meshnode.detached.inputs import RESULT
from meshnode.detached.messages import LiveProgress
from meshnode.detached.restored_runs import FAILED_LATER
from meshnode.detached.stored_status import AwaitedHosts, part_in, status_in
from meshnode.errors import InvalidInput, StorageError
from meshnode.recovery import Reason
from meshnode.storage.copies import STATUS_PART, Delta, Section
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
    backup's. elsewhere: those whose copies are on other hosts.

    paused: the unfinished runs without such an outcome that must not continue by themselves, because they are newer
    than the backup, a user has stopped them or their result is lost. awaited: by run, the hosts that may know more.
    """

    records: dict[str, RunRecord] = field(default_factory=dict)
    kept: set[str] = field(default_factory=set)
    elsewhere: set[str] = field(default_factory=set)
    paused: set[str] = field(default_factory=set)
    awaited: dict[str, AwaitedHosts] = field(default_factory=dict)


def find_ended_runs(
    records: RunRecords,
    saved: Mapping[str, SavedRun],
    newer: Set[str],
    store: SqlCopies,
    own: Copy,
    states: LaterStates,
    servers: dict[str, str],
) -> EndedRuns:
    """Compare a backup's records and runs with a stopped node's store and states. Raises StorageError.

    newer: the result of `keep_newer_runs`. servers: those of the backup's header.
    """
    ended = EndedRuns()
    for record in records:
        run_id = record.run_id
        may_have_changed = run_id in saved or run_id in newer or record.status in UNFINISHED
        if record.status == "deleted" or not may_have_changed:
            continue
        newest = states.record_of(run_id)
        later = None if newest is None or newest.status == "deleted" else newest  # a restore undoes a deletion
        is_listed = later is None or later.has_copy_in(own.store)  # any other copy may be incomplete
        outcome = _stored_outcome(record, saved.get(run_id), later, store) if is_listed else None
        if outcome is not None:
            ended.records[run_id] = outcome
            ended.kept.add(run_id)
        elif later is not None and _has_ended_since(record, later):
            if not is_listed and all(copy.node != own.node for copy in later.copies):
                ended.records[run_id] = later
                ended.elsewhere.add(run_id)
            elif later.status != "done":  # it has no newer files, as when it was still queued
                ended.records[run_id] = replace(record, status=later.status, reason=later.reason)
        awaited = _awaited_hosts(newest or record, store, own, states, servers)
        if awaited.nodes:
            ended.awaited[run_id] = awaited
        if run_id in ended.records or record.status not in UNFINISHED:
            continue
        if run_id in newer:
            if is_listed and _is_intact(store, run_id):
                ended.kept.add(run_id)
            if not record.reason:
                ended.paused.add(run_id)
        if newest is not None and (_is_stopped_by_user(newest) or (newest.status == "done" and not awaited.nodes)):
            ended.paused.add(run_id)
    for payer in {payer for run_id in ended.paused for payer in records.payers.get(run_id, ())} - ended.records.keys():
        if (job := records.get(payer)) is not None and job.status in ACTIVE:
            ended.paused.add(payer)  # its script would fail when it waits for its paused child
    return ended


def _is_stopped_by_user(record: RunRecord) -> bool:
    return record.status in ("cancelled", "deleted") or (record.status == "paused" and not record.reason)


def _awaited_hosts(
    record: RunRecord, store: SqlCopies, own: Copy, states: LaterStates, servers: dict[str, str]
) -> AwaitedHosts:
    """Return the hosts that may have a run's other copies, including those that an earlier restore has not reached.

    Nothing says which of them a new directory replaces.
    """
    earlier = status_in(_read(store, record.run_id, "parts", STATUS_PART - 1) or Delta()).awaited or AwaitedHosts([])
    nodes = {*earlier.nodes, *(copy.node for copy in record.copies if copy.store != own.store)}
    if not states.is_complete and not record.has_copy_in(own.store):  # it may have moved to any of them
        nodes.update(servers)
    nodes.discard(own.node)
    return AwaitedHosts(sorted(nodes), names=earlier.names | servers)


def _has_ended_since(record: RunRecord, later: RunRecord) -> bool:
    if later.status == "done":
        return record.status != "done" or record.score != later.score  # a retry can change the score
    if later.status == "cancelled":
        return record.status in (*UNFINISHED, "failed")
    return later.status == "failed" and record.status in ACTIVE


def _stored_outcome(
    record: RunRecord, saved: SavedRun | None, later: RunRecord | None, store: SqlCopies
) -> RunRecord | None:
    """Return the record with the outcome of the store's copy, if that has ended since the backup and is intact."""
    run_id = record.run_id
    history = _read(store, run_id, "history")
    if history is None or history.run is None:
        return None
    run = history.run
    status = status_in(_read(store, run_id, "parts", STATUS_PART - 1) or Delta())
    is_canceled = status.is_canceled and record.status in UNFINISHED
    has_ended = run.state != "running" and (saved is None or _is_newer(SavedRun(run, status.epoch), saved))
    if not has_ended and not is_canceled:
        return None
    if run.state == "done" and part_in(_read(store, run_id, "parts", RESULT - 1) or Delta(), RESULT) is None:
        return None  # its owner stopped before it had stored the result
    if not _is_intact(store, run_id):
        return None
    if later is not None and later.status in (("done",) if run.state == "done" else ("failed", "cancelled")):
        return replace(record, status=later.status, reason=later.reason, done=later.done, score=later.score)
    progress = status.progress or LiveProgress()
    if is_canceled:
        return replace(record, status="cancelled", reason="", done=progress.done, score=progress.score)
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


def _is_intact(store: SqlCopies, run_id: str) -> bool:
    """Read a whole copy, and return whether it exists and is undamaged."""
    sections: tuple[Section, ...] = ("parts", "rows")
    for section in sections:
        after: int | None = -1
        while after is not None:
            page = _read(store, run_id, section, after)
            if page is None:
                return False
            after = page.last
    return True


def _read(store: SqlCopies, run_id: str, section: Section, after: int = -1) -> Delta | None:
    """Return a page of a run's copy, or None if that is missing or damaged."""
    try:
        return store.read(run_id, section, after)
    except InvalidInput:
        return None
    except StorageError as error:
        if error.reason in (Reason.NO_COPY, Reason.DAMAGED):
            return None
        raise
