"""The values that all parts of a search share."""

from __future__ import annotations

from dataclasses import dataclass

from meshnode.evaluation.run_writer import OpenRun
from meshnode.mesh import Mesh
from meshnode.optimization.history import History
from meshnode.optimization.request import OptimizationRequest, PreparedSearch
from meshnode.optimization.search_space import Space
from meshnode.optimization.trial_runner import TrialRunner


@dataclass(frozen=True, kw_only=True)
class SearchContext:
    """The inputs and services of one search.

    run_id: names the account of all trials, even if the run is not stored. run, history: None if it is not stored.
    """

    mesh: Mesh
    program: str
    request: OptimizationRequest
    prepared: PreparedSearch
    run_id: str
    run: OpenRun | None
    history: History | None
    runner: TrialRunner

    @property
    def space(self) -> Space:
        """The states that may be tried, and the examples that score them."""
        return self.prepared.space
