"""`with mesh.session(run="…")`: persists every remote forward made inside the block, and accounts for its cost.

All of DSPy's model requests count towards the run: those of forwards on any node, and those of this process, such as an
optimizer's reflection and proposal calls.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from types import TracebackType

import dspy

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, warn, warn_of_outcome
from meshnode.detached.repointed_models import fingerprints_at
from meshnode.errors import MeshError
from meshnode.integrations.dspy.journal import ForwardJournal
from meshnode.integrations.dspy.link import Link
from meshnode.integrations.dspy.replayed_models import MeshModels
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.metering import UNPRICED, why_unmetered
from meshnode.integrations.dspy_provider import PREFIX, charging_to
from meshnode.mesh import Mesh
from meshnode.models.limits.price_list import find_listed
from meshnode.models.limits.run_budget import note_budget, within_budget
from meshnode.storage.runs import runs_in_mesh

log = get_logger("meshnode.dspy")


class DspySession:
    """A run that resumes where it stopped when it is executed again.

    budget_usd: its total spending limit, including earlier executions.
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

    @property
    def resumed(self) -> int:
        """The number of forwards replayed from an earlier run so far."""
        return 0 if self._journal is None else self._journal.resumed

    @property
    def is_over_budget(self) -> bool:
        """Whether a forward failed because a budget was used up."""
        return self._journal is not None and self._journal.budget_error is not None

    def __enter__(self) -> DspySession:
        if self._link.journal is not None:
            raise MeshError("a session is open already; close it before opening another")
        if self._budget_usd is not None:  # now, because DSPy scores a refused call as 0 and continues
            hooks.require(table.METERING)
        models = self._link.wait(_fingerprints(self._link.mesh))
        with ExitStack() as stack:
            stack.enter_context(collect_warnings(log.warning))
            with runs_in_mesh(self._mesh_id):
                self._journal = ForwardJournal(self.run, self._runs, models)
            stack.push(self._close_journal)
            note_budget(self._link.mesh, self.run, self._budget_usd is not None)
            if self._budget_usd is not None:
                limit = self._link.wait(self._set_limit(self._link.mesh))
                stack.callback(lambda: self._link.wait(limit.aclose()))
                stack.enter_context(_warning_of_direct_models())
            stack.enter_context(charging_to(self.run))
            self._stack = stack.pop_all()
        self._link.journal = self._journal
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._link.journal = None
        self._stack.__exit__(kind, error, traceback)

    def _close_journal(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._journal is not None, "the session must be entered first"
        if self.is_over_budget and kind is None:  # DSPy scores a failed call as 0 and carries on
            warn_of_outcome(f"run {self.run!r} is incomplete, and its later calls failed: {self._journal.budget_error}")
        self._journal.close(done=kind is None and not self.is_over_budget)

    async def _set_limit(self, mesh: Mesh) -> AsyncExitStack:
        """Set the run's budget, and return an exit stack that removes it."""
        stack = AsyncExitStack()
        await stack.enter_async_context(within_budget(mesh, self.run, self._budget_usd))
        await mesh.state.barrier("linearizable", 5.0)  # this process meters its own requests by its replica
        return stack


@contextmanager
def _warning_of_direct_models() -> Iterator[None]:
    """Warn if the current model escapes the budget, and on exit if DSPy's history shows models without a price."""
    history = dspy.clients.base_lm.GLOBAL_HISTORY
    if (lm := dspy.settings.lm) is not None and (gap := why_unmetered(lm)):
        warn(f"the budget cannot cover {gap}")
    earlier = {entry.get("uuid") for entry in history}
    try:
        yield
    finally:
        models = {str(entry.get("model")) for entry in list(history) if entry.get("uuid") not in earlier}
        if unpriced := sorted(one for one in models if not one.startswith(PREFIX) and find_listed(one) is None):
            warn(f"the budget did not cover {', '.join(unpriced)}: {UNPRICED}")


async def _fingerprints(mesh: Mesh) -> MeshModels:
    """Ask a node, since a client that has just joined may know no model yet."""
    for member in [one for one in mesh.members() if one.role == "node" and one.state == "alive"] or [mesh.me]:
        with suppress(MeshError):
            endpoints = await fingerprints_at(mesh, member.node_id, with_pools=False)
            return MeshModels(endpoints, await fingerprints_at(mesh, member.node_id))
    return MeshModels({}, {})
