"""Gives a record to a detached run that has lost it, so that the mesh copies, serves and deletes the run again.

A restore drops the records that neither its backup nor its data directory has, and state formats below 5 dropped the
oldest ones. The holder of the newest reachable copy rebuilds the record. That of an unfinished run says "failed", so
that only a user continues it, because its budget is lost.
"""

from __future__ import annotations

from collections.abc import Callable

from consensus.machines.runs import AdoptRun, Copy, RunSpec, Status
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.detached.inputs import RESULT
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress, PollOwner, ReadCopy
from meshnode.detached.restored_runs import READ_S
from meshnode.detached.stored_status import STATUS_PART, StoredStatus, load_status, part_in, status_in
from meshnode.mesh import Mesh
from meshnode.runs.titles import shown_program
from meshnode.state.wal.epochs import INDEX_GAP
from meshnode.storage.copies import PRUNED, fence_of
from meshnode.storage.runs import MESH, NAME, Run


class LostRecords:
    """Adopts the copies without a record in this node's store."""

    def __init__(self, mesh: Mesh, store: LocalStore, mesh_id: Callable[[], str]) -> None:
        self._mesh = mesh
        self._store = store
        self._mesh_id = mesh_id
        self._foreign: set[str] = set()  # attached runs, and those of other meshes

    @property
    def may_exist(self) -> bool:
        """Whether the mesh may have lost a record."""
        machine = self._mesh.state.machine
        return machine.runs.is_at_old_limit or machine.index >= INDEX_GAP

    async def adopt(self, run_id: str, fence: int, own: Copy) -> bool:
        """Rebuild a record if that is this node's task. Return False to be called again soon. Raises MeshError."""
        if not self.may_exist or not fence_of(1) <= fence < PRUNED or run_id in self._foreign:
            return True
        run = await self._store.call(lambda store: store.load_run(run_id))
        if not run.settings.get("detached") or run.settings.get(MESH) != self._mesh_id():
            self._foreign.add(run_id)
            return True
        owners = await request_all(self._mesh, alive_peers(self._mesh), PollOwner(run_id), timeout_s=READ_S)
        if any(owners.replies.values()):  # it is still storing the run's last work
            return False
        stored = await load_status(self._store, run_id)
        if await self._has_newer_copy(run, stored):
            return True
        last = stored.progress or LiveProgress()
        spec = stored.spec or _spec_of(run, last)
        status = await self._status_of(run, stored)
        await self._mesh.state.propose(AdoptRun(run_id, spec, own, status, fence >> 32, last.done, last.score))
        return True

    async def _has_newer_copy(self, run: Run, stored: StoredStatus) -> bool:
        nodes = alive_peers(self._mesh)
        histories = await request_all(self._mesh, nodes, ReadCopy(run.run_id, "history"), timeout_s=READ_S)
        read_status = ReadCopy(run.run_id, "parts", STATUS_PART - 1)
        statuses = await request_all(self._mesh, histories.replies, read_status, timeout_s=READ_S)
        return any(
            _recency(histories.replies[node].run or run, status_in(page)) > _recency(run, stored)
            for node, page in statuses.replies.items()
        )

    async def _status_of(self, run: Run, stored: StoredStatus) -> Status:
        if run.state == "done" and part_in(await self._store.read(run.run_id, "parts", RESULT - 1), RESULT) is not None:
            return "done"
        if run.state != "failed" and stored.spec is None:  # nothing says whether it had a budget
            return "cancelled"
        return "failed"


def _recency(run: Run, status: StoredStatus) -> tuple[int, bool, int]:
    return status.epoch, run.state != "running", 0 if status.progress is None else status.progress.done


def _spec_of(run: Run, last: LiveProgress) -> RunSpec:
    """Describe a run of a release that did not store its `RunSpec`."""
    setting = run.settings.get
    total = last.done if setting("metric") else 0
    program = shown_program(run.kind, run.program)
    created_ms = int(run.created * 1000)
    return RunSpec(run.kind, program, setting("metric", ""), total, setting(NAME, ""), created_ms, setting("by", ""))
