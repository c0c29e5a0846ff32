"""What the requests of an optimization and of a demo selection have in common."""

from __future__ import annotations

from collections.abc import Callable

from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.metrics import Metric
from meshnode.evaluation.request import RunRequest
from meshnode.optimization.teaching import Teaching


class SearchRequest(RunRequest, frozen=True, kw_only=True):
    """The values of `SearchOptions`."""

    seed: int
    test_share: float
    prompt: str | None
    test: Examples | None
    teacher: str | Teaching | None
    metric: str | Metric = "exact"
    on_run: Callable[[str], None] | None = None

    @property
    def teaching(self) -> Teaching | None:
        """The user's teacher, if any."""
        return Teaching(self.teacher) if isinstance(self.teacher, str) else self.teacher

    @property
    def only_chooses_size(self) -> bool:
        """Whether the ladder's race is the whole search."""
        raise NotImplementedError

    @property
    def only_demos(self) -> bool:
        """Whether the search is a selection, or one that must give the same answer as a selection."""
        return self.only_chooses_size
