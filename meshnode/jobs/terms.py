"""The terms on which a job's model requests are sent, on its own host and on those of its remote programs."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from meshnode.core.task_context import UNKNOWN_USER
from meshnode.detached.local_store import LocalStore
from meshnode.evaluation.request_rows import KIND
from meshnode.mesh import Mesh
from meshnode.models.request_types import Call, with_changes
from meshnode.storage.runs import user_in


@dataclass(frozen=True)
class JobTerms:
    """by: the job's submitter, as USER@HOST. That user's limits apply."""

    by: str = ""

    def apply(self, call: Call) -> Call:
        """Return a request of the job under these terms. Its body is unchanged."""
        user = user_in(self.by) if call.origin.user in ("", UNKNOWN_USER) else call.origin.user
        return with_changes(call, origin=replace(call.origin, user=user), is_job=True)


async def stored_terms(store: LocalStore, run_id: str) -> JobTerms:
    """Read a job's terms from this node's copy. Raises StorageError."""
    run = await store.call(lambda copies: copies.load_run(run_id))
    return JobTerms(run.settings.get("by", ""))


class RemoteJobTerms:
    """Finds the terms for requests that a job's programs send from outside its attempt's gateway."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    async def apply(self, call: Call) -> Call:
        """Return a request under its job's terms, or unchanged if its run is no job."""
        record = self._mesh.state.machine.runs.get(call.origin.run)
        if record is None or record.spec.kind != KIND:
            return call
        return JobTerms(record.spec.by).apply(call)
