"""Gives a record to a detached run that has lost it, so that the mesh copies, serves and deletes the run again.

A restore drops the records that neither its backup nor its data directory has, and state formats below 5 dropped the
oldest ones. The holder of the latest reachable copy rebuilds the record, as a restored one; `restored_runs` deals with
a later copy that returns. An unfinished run counts as failed, so that only a user continues it, with a new budget.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from consensus.machines.runs import AdoptRun, Copy, RunSpec, Status
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.detached.copy_states import READ_S, read_state, read_states
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress, PollOwner
from meshnode.detached.stored_status import status_part
from meshnode.mesh import Mesh
from meshnode.runs.titles import shown_program
from meshnode.state.wal.epochs import INDEX_GAP
from meshnode.storage.copies import PRUNED, Delta, fence_of, restored_epoch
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
        state = await read_state(self._mesh, own.node, run_id)
        is_mirror = fence > fence_of(fence >> 32)
        if is_mirror and state.outcome is None and not state.status.epoch:  # a partial copy, which may lack inputs
            return True
        states = await read_states(self._mesh, alive_peers(self._mesh), run_id)
        if any(one.supersedes(state) for one in states.replies.values()):
            return True
        last = state.progress
        spec = state.status.spec
        if spec is None:  # so nothing says that it had no budget
            spec = _spec_of(run, last)
            await self._store.write(run_id, fence, Delta(parts=[status_part(replace(state.status, has_budget=True))]))
        status: Status = state.outcome or "failed"
        epoch = restored_epoch(fence >> 32)
        await self._mesh.state.propose(AdoptRun(run_id, spec, own, status, epoch, last.done, last.score))
        return True


def _spec_of(run: Run, last: LiveProgress) -> RunSpec:
    """Describe a run of a release that did not store its `RunSpec`."""
    setting = run.settings.get
    total = last.done if setting("metric") else 0
    program = shown_program(run.kind, run.program)
    created_ms = int(run.created * 1000)
    return RunSpec(run.kind, program, setting("metric", ""), total, setting(NAME, ""), created_ms, setting("by", ""))
