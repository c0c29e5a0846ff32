"""Finds out whether a script has changed something that its app reads, by asking a worker that has only imported it.

The worker is on the script's own host, so that the settings and files in which hosts differ do not count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial

from meshnode.core.run_warnings import warn
from meshnode.errors import AppError, InvalidInput, Overloaded
from meshnode.evaluation.scheduler.code_view import view_for
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh
from meshnode.programs.app import App
from meshnode.programs.import_guard import is_unguarded
from meshnode.programs.script_state import SETTINGS, Snapshot, snapshot
from meshnode.programs.tasks.run_code import RunCode
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import COMPARE_WITH_SCRIPT

RETRY_S = 0.1  # while the worker restarts
TIMEOUT_S = 600.0  # it may have to build the program


class ScriptCheck:
    """Compares a script with its workers. pool: starts them, or returns None if they have loaded other code."""

    def __init__(
        self, mesh: Mesh, app: App | None, pool: Callable[[], Awaitable[WorkerPool | None]], workers: int
    ) -> None:
        self._mesh = mesh
        self._app = app if app and app.location and not is_unguarded(app.location) else None
        self._pool = pool
        self._has_processes = workers > 0
        self._latest: dict[str, tuple[Snapshot, str]] = {}  # by subject, with its difference

    async def view(self, programs: Sequence[str], metrics: Sequence[object], distributed: Distributed) -> Mesh | None:
        """Return a mesh in which only the script runs these programs, or None if workers can too.

        metrics: none for a single call. Raises InvalidInput if they must run on workers, and cannot.
        """
        if self._app is None:
            return None
        programs = [name for name in programs if name in self._app.programs]
        is_offered = any(name in one.programs for one in self._mesh.members() for name in programs)
        if not programs or not (self._has_processes or is_offered or distributed is True):
            return None
        subjects = [f"program {name}" for name in programs]
        subjects += [f"metric {name}" for name in metrics if isinstance(name, str) and name in self._app.metrics]
        difference = await self.difference(*subjects, SETTINGS, is_for_call=not metrics)
        if not difference:
            return None
        if distributed is True:
            raise InvalidInput(f"{', '.join(programs)} cannot run on the nodes: {difference}")
        warn(f"{', '.join(programs)} runs in the script's own process: {difference}")
        return view_for(self._mesh, RunCode(in_script=True), programs)

    async def difference(self, *subjects: str, is_for_call: bool) -> str:
        """Name a value of these subjects that differs on the workers now, or return ""."""
        if self._app is None:
            return ""
        for subject in subjects:
            take = partial(snapshot, self._app, subject, is_for_call=is_for_call)
            taken = await asyncio.to_thread(Context().run, take)  # no task sees `dspy.context`
            if difference := await self.compare(subject, taken):
                return difference
        return ""

    async def compare(self, subject: str, taken: Snapshot) -> str:
        """Like `difference`, for a snapshot of one subject."""
        known, difference = self._latest.get(subject, ({}, ""))
        if taken != known:
            difference = await self._request(subject, taken)
            self._latest[subject] = taken, difference
        return difference

    async def _request(self, subject: str, taken: Snapshot) -> str:
        try:
            pool = await self._pool()
        except AppError:  # a run on these workers reports it
            return ""
        while pool is not None:
            with suppress(Overloaded):
                args = {"subject": subject, "wanted": taken}
                return str(await pool.call_tool(COMPARE_WITH_SCRIPT, args, timeout_s=TIMEOUT_S))
            await asyncio.sleep(RETRY_S)
        return ""
