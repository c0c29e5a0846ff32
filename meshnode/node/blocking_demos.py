"""Demo selection for blocking code: `mesh.demos`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Unpack

from consensus.selection.choice import Weights
from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.evaluation.dataset import Examples
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.request import SelectOptions
from meshnode.optimization.demos.result import Selection
from meshnode.optimization.demos.select import Demos


class SelectArguments(SelectOptions, total=False):
    """All keyword arguments of `Demos.select`."""

    k: int
    metric: str
    weights: Weights | None
    deadline_s: float | None
    threshold: float | None
    state: Any
    labelled: int
    runs: int
    on_progress: Callable[[RoundProgress], None] | None


class BlockingDemos:
    """A thread-safe blocking version of `Demos`."""

    def __init__(self, run: Runner, demos: Demos) -> None:
        self._run = run
        self._demos = demos

    def select(self, program: str, train: Examples, **options: Unpack[SelectArguments]) -> Selection:
        """Choose demos for a program; see `Demos.select`. `on_progress` is called on the node's thread."""
        return self._run(self._demos.select(program, train, **options))

    def rounds(self) -> list[RoundProgress]:
        """Return this client's recent rounds, most recently updated last."""
        return self._run(call_now(self._demos.rounds))
