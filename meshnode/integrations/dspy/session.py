"""`with mesh.session(run="…")`: persists every remote forward made inside the block."""

from __future__ import annotations

from types import TracebackType

from meshnode.errors import MeshError
from meshnode.evaluation.store.runs import runs_in_mesh
from meshnode.integrations.dspy.journal import ForwardJournal
from meshnode.integrations.dspy.link import Link


class DspySession:
    """A run that resumes where it stopped when it is executed again."""

    def __init__(self, link: Link, run: str, runs: str | None, mesh_id: str = "") -> None:
        self._mesh_id = mesh_id
        self.run = run
        self._link = link
        self._runs = runs
        self._journal: ForwardJournal | None = None

    @property
    def resumed(self) -> int:
        """The number of forwards replayed from an earlier run so far."""
        return 0 if self._journal is None else self._journal.resumed

    def __enter__(self) -> DspySession:
        if self._link.journal is not None:
            raise MeshError("a session is open already; close it before opening another")
        with runs_in_mesh(self._mesh_id):
            self._journal = self._link.journal = ForwardJournal(self.run, self._runs)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._link.journal = None
        if self._journal is not None:
            self._journal.close(done=kind is None)
