"""Restores a backup into a stopped node, which becomes the only voter of a new epoch of the backup's mesh.

The whole file is verified first. Runs and spend records are then merged into the node's stores, and the state is
replaced last, so a restore that is interrupted can be repeated. Revocations, spending and runs since the backup stay
(`later_states`), and so does the outcome of a run that has ended since (`ended_runs`).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Set
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from consensus.machines import formats
from consensus.machines.composite import Machine, SnapshotRefused
from consensus.machines.runs import ACTIVE, Copy
from meshnode.backup import run_pages
from meshnode.backup.ended_runs import EndedRuns, SavedRun, find_ended_runs
from meshnode.backup.later_states import (
    KeyChanges,
    keep_newer_releases,
    keep_newer_runs,
    keep_revocations,
    keep_spending,
    read_later_states,
)
from meshnode.backup.records import AppArchive, DamagedBackup, End, Header, RunPage, SpendRows, StateChunk, read_records
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.core.node_identity import PEERS_FILE, REVOKED_FILE, load_identity, load_mesh_id, verify
from meshnode.detached.stored_status import AwaitedHosts, part_in, status_in, status_part
from meshnode.errors import ConfigError, InvalidInput, StorageError
from meshnode.evaluation.request_rows import KIND as JOB
from meshnode.models.limits.spend_database import SpendDatabase
from meshnode.models.limits.spend_rollup import store_hourly, store_monthly
from meshnode.state.wal import DirectoryLock
from meshnode.state.wal.epochs import start_epoch
from meshnode.storage.copies import PRUNED, STATUS_PART, fence_of, restored_epoch
from meshnode.storage.runs import check_run_id
from meshnode.storage.sql_copies import SqlCopies
from meshnode.workers.deploy.archives import write_archive


@dataclass(frozen=True)
class Contents:
    """A verified backup. runs: the ids of its complete runs. warnings: what it lacks. detached: some of `runs`."""

    header: Header
    machine: Machine
    runs: frozenset[str]
    warnings: list[str]
    detached: dict[str, SavedRun]


@dataclass(frozen=True)
class Restored:
    """The result of a restore. `aside` is the new location of the node's earlier state.

    knows_later_state: that state was intact, and not older than the backup.
    """

    node_id: str
    epoch: int
    aside: Path | None
    ended: EndedRuns
    keys: KeyChanges
    knows_later_state: bool


def verify_backup(file: BinaryIO) -> Contents:
    """Read a whole backup. Raises DamagedBackup or OSError."""
    records = read_records(file.read)
    header, machine, runs, warnings = next(records), Machine(verify=verify), set[str](), list[str]()
    assert isinstance(header, Header), "read_records checks the order"
    detached: dict[str, SavedRun] = {}

    def state_chunks() -> Iterator[bytes]:
        for record in records:
            if isinstance(record, StateChunk):
                yield record.data
            elif isinstance(record, RunPage):
                run, delta = run_pages.decode_page(record)
                check_run_id(record.run_id)
                if run is not None and run.run_id != record.run_id:
                    raise DamagedBackup(f"run {record.run_id} has the description of another")
                if run is not None and record.fence is not None:
                    detached[record.run_id] = SavedRun(run)
                if record.run_id in detached and part_in(delta, STATUS_PART) is not None:
                    detached[record.run_id].epoch = status_in(delta).epoch
                if record.next is None:
                    runs.add(record.run_id)
            elif isinstance(record, End):
                warnings.extend([*record.warnings, *record.notes])

    try:
        machine.restore(state_chunks())  # reads to the end of the file
    except (SnapshotRefused, InvalidInput, *UNDECODABLE) as error:
        raise DamagedBackup(str(error)) from None
    return Contents(header, machine, frozenset(runs), warnings, {one: detached[one] for one in runs & detached.keys()})


def check_target(contents: Contents, data_dir: Path) -> None:
    """Raise DirectoryInUse if a node runs in the directory, or ConfigError if it belongs to another mesh."""
    refuse_if_in_use(data_dir)
    if load_mesh_id(data_dir) not in (None, contents.header.mesh_id):
        raise ConfigError(
            f"{data_dir} belongs to another mesh than the backup; choose another directory, or first run "
            f"`meshnode raft forget {data_dir} --yes`"
        )


def restore_backup(file: BinaryIO, contents: Contents, data_dir: Path, runs_url: str | None = None) -> Restored:
    """Restore a verified backup into a data directory and a run store. Raises ConfigError or StorageError."""
    check_target(contents, data_dir)
    header, node_id = contents.header, load_identity(data_dir).node_id
    with ExitStack() as stack:
        stack.callback(DirectoryLock(data_dir).release)
        store, store_id = stack.enter_context(run_pages.opened(runs_url))
        if not store_id and any(record.run_id in contents.runs for record in contents.machine.runs):
            raise ConfigError("the backup has detached runs, which need an SQLite file or PostgreSQL; change --runs")
        has_jobs = any(record.spec.kind == JOB for record in contents.machine.runs)
        if has_jobs and isinstance(store, SqlCopies):
            store.enable_chunks()
        fences = store.fences() if isinstance(store, SqlCopies) else {}
        own = Copy(store_id, node_id)
        later = read_later_states(data_dir, header.mesh_id, node_id, contents.machine.index)
        newer = keep_newer_runs(contents.machine, later, node_id, fences)
        saved = contents.runs - newer  # the backup may have caught the start of a newer one
        epochs = _next_epochs(contents, fences)
        keys = keep_revocations(contents.machine, later, header.created)
        keep_spending(contents.machine, later)
        keep_newer_releases(contents.machine, later)
        ended = EndedRuns()
        if isinstance(store, SqlCopies):
            _fence(store, epochs, saved)  # so that no node which shares the store ends a run after the check
            ended = find_ended_runs(contents.machine.runs, contents.detached, newer, store, own, later, header.servers)
            _fence(store, epochs, ended.kept - saved)
        written = saved - ended.kept - ended.elsewhere
        spend = stack.enter_context(closing(SpendDatabase(data_dir)))
        try:
            file.seek(0)
            for record in read_records(file.read):
                if isinstance(record, SpendRows):
                    _merge_spend(spend.connection(), record)
                elif isinstance(record, AppArchive):
                    write_archive(data_dir, record.digest, record.data)
                elif isinstance(record, RunPage) and record.run_id in written:
                    run_pages.write_page(store, record, fence_of(epochs.get(record.run_id, 0)))
            spend.connection().execute("PRAGMA synchronous = FULL")
            spend.connection().execute("PRAGMA wal_checkpoint")
            _merge_revocations(data_dir / REVOKED_FILE, header.revoked)
            if not (data_dir / PEERS_FILE).exists():
                write_atomic(data_dir / PEERS_FILE, header.peers)
        except (OSError, sqlite3.Error) as error:
            raise StorageError(f"cannot restore into {data_dir} ({error}); fix that, and restore again") from None
        if isinstance(store, SqlCopies):
            if removed := ((written | ended.kept) & epochs.keys()) - store.fences().keys():
                raise StorageError(
                    f"another node removed run {min(removed)} during the restore; stop the nodes that share this run "
                    "store, and restore again"
                )
            for run_id in (written | ended.kept) & ended.awaited.keys():
                _store_awaited(store, run_id, ended.awaited[run_id])
            _take_over_runs(contents.machine, written | ended.kept, own, epochs, ended)
        if contents.machine.format >= formats.RUN_ACCOUNTS:
            contents.machine.run_accounts.adopt()  # closes the accounts of the runs that have ended
        epoch, aside = start_epoch(data_dir, header.mesh_id, node_id, contents.machine, header.term)
        return Restored(node_id, epoch, aside, ended, keys, later.is_complete)


def _merge_spend(database: sqlite3.Connection, record: SpendRows) -> None:
    with database:
        if record.table == "copies":
            store_hourly(database, record.rows)
        else:
            own = database.execute("SELECT id FROM source").fetchone()
            store_monthly(database, own[0] if own else "", record.rows)


def _merge_revocations(path: Path, revoked: bytes) -> None:
    if revoked:
        lines = {*revoked.split(), *(path.read_bytes().split() if path.exists() else ())}
        write_atomic(path, b"".join(line + b"\n" for line in sorted(lines)))


def _next_epochs(contents: Contents, fences: dict[str, int]) -> dict[str, int]:
    stored = {run_id: fence >> 32 for run_id, fence in fences.items() if fence != PRUNED}
    return {one.run_id: restored_epoch(max(one.epoch, stored.get(one.run_id, 0))) for one in contents.machine.runs}


def _fence(store: SqlCopies, epochs: dict[str, int], run_ids: Set[str]) -> None:
    """Make the store's copies of these runs reject writes from the replaced history."""
    for run_id, fence in store.fences().items():
        if run_id in run_ids and run_id in epochs and fence != PRUNED:
            store.put_copy(run_id, fence_of(epochs[run_id]), [])


def _store_awaited(store: SqlCopies, run_id: str, awaited: AwaitedHosts) -> None:
    status = status_in(store.read(run_id, "parts", STATUS_PART - 1))
    store.put_copy(run_id, store.fences(run_id)[run_id], [status_part(replace(status, awaited=awaited))])


def _take_over_runs(machine: Machine, stored: Set[str], copy: Copy, epochs: dict[str, int], ended: EndedRuns) -> None:
    """Give each run its new epoch, and list only the restored copy of a stored one. The mesh adds a second copy."""
    records = []
    for saved in machine.runs:
        record = replace(ended.records.get(saved.run_id, saved), epoch=epochs[saved.run_id], sequence=0)
        if record.run_id in ended.paused:
            record = replace(record, status="paused", reason="")
        if record.run_id in stored:
            status = "queued" if record.status in ACTIVE else record.status
            record = replace(record, copies=(copy,), owner=copy.node, status=status)
        records.append(record)
    machine.runs.restore(msgspec.msgpack.encode(records))
