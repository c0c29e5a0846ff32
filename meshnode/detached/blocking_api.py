"""Thread-safe blocking wrappers of `meshnode.detached.api`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Unpack

from meshnode.detached.api import DetachedRuns, RunHandle, RunStatus
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.options import DetachedEvaluateOptions
from meshnode.evaluation.results import EvaluationResult
from meshnode.optimization.demos import Selection
from meshnode.optimization.options import DetachedOptimizeOptions, DetachedSelectOptions
from meshnode.optimization.results import BestState, OptimizationResult
from meshnode.programs.metric_labels import Labels
from meshnode.state.blocking_api import Runner


class BlockingDetachedRuns:
    """Runs that continue after their client or coordinator is gone; see `DetachedRuns`."""

    def __init__(self, run: Runner, runs: DetachedRuns) -> None:
        self._run = run
        self._runs = runs

    def evaluate(
        self, program: str, examples: Examples, **options: Unpack[DetachedEvaluateOptions]
    ) -> BlockingRunHandle:
        """Submit an evaluation, and return once it is durable."""
        return BlockingRunHandle(self._run, self._run(self._runs.evaluate(program, examples, **options)))

    def optimize(
        self, program: str, examples: Examples, **options: Unpack[DetachedOptimizeOptions]
    ) -> BlockingRunHandle:
        """Submit an optimization, and return once it is durable."""
        return BlockingRunHandle(self._run, self._run(self._runs.optimize(program, examples, **options)))

    def select_demos(
        self, program: str, train: Examples, **options: Unpack[DetachedSelectOptions]
    ) -> BlockingRunHandle:
        """Submit a demo selection, and return once it is durable."""
        return BlockingRunHandle(self._run, self._run(self._runs.select_demos(program, train, **options)))

    def get(self, run: str) -> BlockingRunHandle:
        """Return the handle for an id, a name or "last"."""
        return BlockingRunHandle(self._run, self._run(self._runs.get(run)))

    def list(self, limit: int | None = None) -> Sequence[RunStatus]:
        """Return the status of every detached run, newest first."""
        return self._run(self._runs.list(limit))


class BlockingRunHandle:
    """One detached run; see `RunHandle`."""

    def __init__(self, run: Runner, handle: RunHandle) -> None:
        self.id = handle.id
        self._run = run
        self._handle = handle

    def __repr__(self) -> str:
        return repr(self._handle)

    def progress(self) -> RunStatus:
        """Return the run's current status."""
        return self._run(self._handle.progress())

    def wait(
        self, timeout_s: float | None = None, *, keep_results: bool = True
    ) -> EvaluationResult | OptimizationResult | Selection:
        """Wait for the run to end, and return the same result as an attached one."""
        return self._run(self._handle.wait(timeout_s, keep_results=keep_results))

    def best(self) -> BestState | None:
        """Return the best state that an optimization has stored so far, even if it is paused or cancelled."""
        return self._run(self._handle.best())

    def cancel(self) -> None:
        """Cancel the run permanently. Its finished rows are kept."""
        self._run(self._handle.cancel())

    def pause(self) -> None:
        """Stop the run until it is resumed."""
        self._run(self._handle.pause())

    def resume(
        self,
        *,
        budget_usd: float | None = None,
        retry_failed: bool = False,
        budget: float | None = None,
        prices: Mapping[str, tuple[float, float]] | None = None,
        labels: Labels | None = None,
    ) -> None:
        """Continue a paused or failed run; see `RunHandle.resume`."""
        resuming = self._handle.resume(
            budget_usd=budget_usd, retry_failed=retry_failed, budget=budget, prices=prices, labels=labels
        )
        self._run(resuming)

    def delete(self) -> None:
        """Delete all copies of a run that is not active."""
        self._run(self._handle.delete())
