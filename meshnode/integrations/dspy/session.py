"""`with mesh.session(run="…")`: persists every remote forward made inside the block, and accounts for its cost.

All of DSPy's model requests count towards the run: those of forwards on any node, and those of this process, such as an
optimizer's reflection and proposal calls.
"""

from __future__ import annotations

from contextlib import AsyncExitStack, ExitStack, suppress
from types import TracebackType

import dspy

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, warn_of_outcome
from meshnode.detached.repointed_models import fingerprints_at
from meshnode.errors import MeshError
from meshnode.integrations.dspy.journal import ForwardJournal
from meshnode.integrations.dspy.link import Link
from meshnode.integrations.dspy.replayed_models import MeshModels
from meshnode.integrations.dspy_patches.evaluation_guard import Block, guarded
from meshnode.integrations.dspy_patches.metering import require_metering, why_unmetered
from meshnode.integrations.dspy_provider import charging_to
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import note_budget, within_budget
from meshnode.storage.runs import runs_in_mesh

log = get_logger("meshnode.dspy")


class DspySession:
    """A run that resumes where it stopped when it is executed again.

    budget_usd: its total spending limit, including earlier executions; by default, the latest one that it had.
    """

    def __init__(
        self,
        link: Link,
        run: str,
        runs: str | None,
        mesh_id: str = "",
        *,
        budget_usd: float | None = None,
    ) -> None:
        self._mesh_id = mesh_id
        self.run = run
        self._link = link
        self._runs = runs
        self._budget_usd = budget_usd
        self._journal: ForwardJournal | None = None
        self._stack = ExitStack()
        self._block = Block(None)

    @property
    def resumed(self) -> int:
        """The number of forwards replayed from an earlier run so far."""
        return 0 if self._journal is None else self._journal.resumed

    @property
    def is_over_budget(self) -> bool:
        """Whether a call failed because a budget was used up."""
        return self._journal is not None and self._journal.budget_error is not None

    def __enter__(self) -> DspySession:
        if self._link.journal is not None:
            raise MeshError("a session is open already; close it before opening another")
        models = self._link.wait(_fingerprints(self._link.mesh))
        with ExitStack() as stack:
            stack.enter_context(collect_warnings(log.warning))
            with runs_in_mesh(self._mesh_id):
                self._journal = ForwardJournal(self.run, self._runs, models, self._budget_usd)
            stack.push(self._close_journal)
            budget_usd = self._journal.budget_usd
            note_budget(self._link.mesh, self.run, budget_usd is not None)
            if budget_usd is not None:
                require_metering([dspy.settings.lm], why_unmetered)
                limit = self._link.wait(self._set_limit(self._link.mesh, budget_usd))
                stack.push(lambda *raised: self._link.wait(limit.__aexit__(*raised)))  # it adds advice to the error
            stack.enter_context(charging_to(self.run))
            self._block = stack.enter_context(guarded(is_session=True))
            self._stack = stack.pop_all()
        self._link.journal = self._journal
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._link.journal = None
        self._stack.__exit__(kind, error, traceback)

    def _close_journal(self, kind: type[BaseException] | None, error: BaseException | None, *_: object) -> None:
        assert self._journal is not None, "the session must be entered first"
        error = error or self._block.error
        if isinstance(error, Exception):
            self._journal.note_error(error)
        if self.is_over_budget and kind is None:  # the script or a bootstrap has caught it
            warn_of_outcome(f"run {self.run!r} is incomplete, and its later calls failed: {self._journal.budget_error}")
        self._journal.close(done=error is None and not self.is_over_budget)

    async def _set_limit(self, mesh: Mesh, budget_usd: float) -> AsyncExitStack:
        """Set the run's budget, and return an exit stack that removes it."""
        stack = AsyncExitStack()
        await stack.enter_async_context(within_budget(mesh, self.run, budget_usd))
        await mesh.state.barrier("linearizable", 5.0)  # this process meters its own requests by its replica
        return stack


async def _fingerprints(mesh: Mesh) -> MeshModels:
    """Ask a node, since a client that has just joined may know no model yet."""
    for member in [one for one in mesh.members() if one.role == "node" and one.state == "alive"] or [mesh.me]:
        with suppress(MeshError):
            endpoints = await fingerprints_at(mesh, member.node_id, with_pools=False)
            return MeshModels(endpoints, await fingerprints_at(mesh, member.node_id))
    return MeshModels({}, {})
