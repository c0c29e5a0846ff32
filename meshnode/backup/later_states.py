"""Finds what a data directory knows of the time after a backup, and keeps its revocations, spend, releases and runs.

Each state that the directory still has counts: the current one, and those that earlier restores have set aside. A
state is later than the backup if its log index is, because indexes also grow from one epoch to the next.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.machines.composite import Machine
from consensus.machines.ledger import NONE, Limit
from consensus.machines.runs import ACTIVE, RunRecord
from meshnode.errors import MeshError
from meshnode.models.limits.user_accounts import COPY_SUFFIX, copies_of_default, default_limits
from meshnode.state.wal.disaster_recovery import salvage_machine
from meshnode.state.wal.epochs import INDEX_GAP, RAFT, state_directories


@dataclass(frozen=True)
class LaterStates:
    """A data directory's states since a backup, newest first.

    is_complete: they include the current one and one of the backup's epoch, both undamaged. Without the latter, the
    directory knows only what an earlier restore gave it.
    """

    machines: Sequence[Machine]
    is_complete: bool

    def record_of(self, run_id: str) -> RunRecord | None:
        """Return the newest record of a run, if there is any."""
        return next((record for machine in self.machines if (record := machine.runs.get(run_id))), None)


@dataclass(frozen=True)
class KeyChanges:
    """The users whose keys were revoked since the backup, and those whose keys were added and have now expired."""

    revoked: list[str]
    expired: list[str]


def read_later_states(data_dir: Path, mesh_id: str, node_id: str, backup_index: int) -> LaterStates:
    """Read as much of a stopped node's states as is intact, since damage may be the reason for the restore."""
    machines: list[Machine] = []
    has_current = False
    has_same_epoch = False
    for directory in state_directories(data_dir, mesh_id):
        with suppress(MeshError, OSError):
            machine, is_intact = salvage_machine(directory, mesh_id, node_id)
            if machine.index >= backup_index:
                machines.append(machine)
                has_current |= is_intact and directory.name == RAFT
                has_same_epoch |= is_intact and machine.index < backup_index + INDEX_GAP
    machines.sort(key=lambda machine: machine.index, reverse=True)
    return LaterStates(machines, has_current and has_same_epoch)


def keep_revocations(machine: Machine, later: LaterStates, created: float) -> KeyChanges:
    """Remove each key that a later state lacks from a backup's state. created: the backup's Unix time.

    A key that was added since must not work, because its limits are gone. It stays as an expired key, so that the
    restore of a newer backup does not mistake it for a revoked one.
    """
    kept, revoked = [], []
    for key in machine.api_keys:
        if all(state.api_keys.with_digest(key.digest) for state in later.machines):
            kept.append(key)
        else:
            revoked.append(key.user)
    newest = later.machines[0].api_keys if later.machines else ()
    added = [key for key in newest if key.created_at > created and not machine.api_keys.with_digest(key.digest)]
    machine.api_keys.restore(msgspec.msgpack.encode(kept + [replace(key, expires_at=key.created_at) for key in added]))
    return KeyChanges(revoked, [key.user for key in added])


def keep_spending(machine: Machine, later: LaterStates) -> None:
    """Charge the later spending to a backup's budgets.

    First add the accounts that would otherwise come back with nothing spent: those in the nodes' configuration, which a
    restore does not change, and a new user's copy of the default.
    """
    if not later.machines:
        return
    ledger = machine.ledger
    for name, account in later.machines[0].ledger:
        if account.configured != NONE:
            ledger.set_limit(Limit(name, account.configured, "configuration"))
    for state in reversed(later.machines):
        for copy in copies_of_default(state.ledger):
            ledger.set_limit(Limit(copy, default_limits(ledger, copy.removesuffix(COPY_SUFFIX))))
        ledger.keep_spending(state.ledger, machine.log_ms)


def keep_newer_releases(machine: Machine, later: LaterStates) -> None:
    """Retain the releases that were made after a backup, which newer runs need. The backup's are current."""
    if later.machines and any(machine.releases):  # otherwise the hosts go on with the apps that they have
        machine.releases.keep_later(later.machines[0].releases, time.time())


def keep_newer_runs(machine: Machine, later: LaterStates, node_id: str, stored: Collection[str]) -> set[str]:
    """Add the runs that began after a backup to its state, with their budgets, and return their ids.

    One that was in progress is paused, because the shared state that it has used is gone. stored: the runs in this
    node's store; one that was only there, and is no longer, is left out.
    """
    if not later.machines:
        return set()
    newest = later.machines[0]
    machine.format = max(machine.format, newest.format)  # an earlier one may have no place for them
    added = []
    for record in newest.runs:
        is_lost = record.run_id not in stored and all(copy.node == node_id for copy in record.copies)
        if machine.runs.get(record.run_id) is None and not is_lost:
            added.append(replace(record, status="paused", reason="") if record.status in ACTIVE else record)
            machine.run_accounts.keep_budgets(newest.run_accounts, record.run_id)
    machine.runs.restore(msgspec.msgpack.encode([*machine.runs, *added]))
    machine.runs.payers |= newest.runs.payers
    return {record.run_id for record in added}
