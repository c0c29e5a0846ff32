"""Connects an evaluation to its `OutageDetector`: starts examples and probes, and releases final rows."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from msgspec.structs import replace

from meshnode.core.serialization import pack
from meshnode.errors import AppError, InvalidInput, MeshError
from meshnode.evaluation.failures import (
    budget_error_of,
    category_of_error,
    is_infrastructure_failure,
    may_pass,
    outage_error,
    summarize,
)
from meshnode.evaluation.metrics import NO_OUTPUT
from meshnode.evaluation.outages import PROBES, Accept, GiveUp, OutageDetector, Pause, Probe, Stage, Start
from meshnode.evaluation.pending import PendingExample
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.effects import Effect
from meshnode.evaluation.scheduler.plan import Plan
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, Reason

PROBE = -1  # a probe's index in the plan
FIRST_ROWS = 8  # a run ends if the predictions of these all lack the field of a built-in metric


class GoodExample(NamedTuple):
    """An example that succeeded with this state. prediction: None if it is unknown."""

    example: Any
    packed: bytes
    state: bytes | None
    prediction: Any
    original: bytes | None = None


class GoodExamples(deque[GoodExample]):
    """The examples that probes repeat. The trials of an optimization share them."""

    def __init__(self) -> None:
        super().__init__(maxlen=PROBES)


@dataclass
class _FirstRows:
    """The outcomes of a run until a row has a score."""

    without_output: int = 0
    has_scored: bool = False


@lru_cache(maxsize=256)
def _first_rows_of(_run_id: str) -> _FirstRows:
    """Return the outcomes that a run's evaluations share: a search or a race has one for each batch."""
    return _FirstRows()


class OutageHandler:
    """Schedules one evaluation's examples.

    pending: the evaluation's examples by index. options: those of its tasks.
    good: those of the optimization that this is a trial of, if any. A trial in which nothing succeeds just fails.
    max_wait_s: how long to hold the failures of servers and the network. With None, all failures are held, without a
    limit. is_scored: the rows have scores.
    only_scores: the evaluation scores stored predictions, so probes must not run the program either.
    """

    def __init__(
        self,
        plan: Plan,
        perform: Callable[[Iterable[Effect]], None],
        pending: dict[int, PendingExample],
        options: TaskOptions | None,
        good: GoodExamples | None,
        *,
        max_wait_s: float | None,
        is_scored: bool,
        only_scores: bool,
        run_id: str,
    ) -> None:
        self.detector = OutageDetector(gives_up=good is None and not only_scores, max_wait_s=max_wait_s)
        self._plan = plan
        self._perform = perform
        self._pending = pending
        self._options = options or TaskOptions()
        self._good = GoodExamples() if good is None else good
        self._is_trial = good is not None
        self._waits = max_wait_s is None
        self._max_wait_s = max_wait_s
        self._holds = max_wait_s != 0
        self._is_scored = is_scored
        self._only_scores = only_scores
        self._probed: list[GoodExample] = []  # a snapshot, so that repeated probes use the same example
        self._unprobed_metrics: set[str] = set()  # further metrics that fail on good examples too
        self._first_rows = _first_rows_of(run_id) if run_id else _FirstRows()
        self._clock = asyncio.get_running_loop().time
        self.hopeless: MeshError | None = None

    def add(self, index: int) -> None:
        """Run a pending example, now or after the outage."""
        if self.detector.add(index):
            self._perform(self._plan.add(index))

    def note_success(self, pending: PendingExample, row: Row) -> None:
        """Remember an example for probes. One that succeeds amid failures may not need what is down."""
        self._first_rows.has_scored |= self._is_scored
        if not self._good or (self._holds and not self.detector.holds_failures):
            original = None if pending.options is None else pending.options.original
            self._good.append(GoodExample(pending.example, pending.packed, pending.state, row.prediction, original))
            self._unprobed_metrics.update(row.failed_metrics)

    def is_final(self, row: Row) -> bool:
        """Record an attempt's outcome, and return whether it is the example's row."""
        pending = self._pending[row.index]
        fallback = self._caught_error(row)
        error = fallback or row.error or self._error_of_further_metric(pending)
        stage = "program" if fallback else _stage_of(row)
        if row.index == PROBE:
            del self._pending[PROBE]
            self.detector.probed(error, stage)
            return False
        if error is None:
            self.detector.succeeded(row.index)
            self.note_success(pending, row)
            return True
        if pending.is_restored and row.error is not None and not is_infrastructure_failure(error):
            pending.discard_prediction()  # it may be what the metric rejects, and the program may have been fixed
            self.detector.repeat(row.index)
            return False
        self._count_missing_output(row.index, error)
        may_hold = self.must_pass(error) or self._may_hold(error)
        must_pass = self.must_pass(error) and fallback is None
        if must_pass and self.has_waited_for(error, pending):
            self.hopeless = outage_error(error)
        if not self.detector.failed(row.index, error, stage, self._clock(), may_hold=may_hold, must_pass=must_pass):
            return True
        pending.hold(row)
        return False

    def _count_missing_output(self, index: int, error: TaskError) -> None:
        first = self._first_rows
        is_first = index < FIRST_ROWS or self.detector.is_paused  # later rows may overtake them by failing quickly
        may_score = first.has_scored or self._good or (self._is_trial and self._options.model)  # another model may
        if is_first and error.message.startswith(NO_OUTPUT) and not (may_score or self._only_scores):
            first.without_output += 1
            if first.without_output == FIRST_ROWS:
                first.without_output = 0  # it may be resumed with a corrected program
                problem = f"the run was stopped, because in its first {FIRST_ROWS} rows {error.message}"
                self.hopeless = InvalidInput(problem, reason=Reason.NO_SIGNAL)

    def with_caught_error(self, row: Row) -> Row:
        """Fail a row whose program or metric has hidden the failure of a model request.

        If a server that has worked fails on this prompt, the program's own fallback may still become its answer.
        """
        caught = self._caught_error(row)
        if caught is None or (self._good and category_of_error(caught) is Category.FAILED):
            return row
        return Row(row.index, 0.0, None, caught, row.node)

    def _caught_error(self, row: Row) -> TaskError | None:
        reply = self._pending[row.index].reply
        is_hidden = self._holds and not (is_infrastructure_failure(row.error) or budget_error_of(row.error))
        return reply.caught if is_hidden and reply is not None else None

    def must_pass(self, error: TaskError | None) -> bool:
        """Return whether a failure says nothing about the program, and so must not be scored."""
        if error is None or not (self._holds and self._is_scored and is_infrastructure_failure(error)):
            return False
        # A server that passes the probes may well fail on a candidate's prompt, which must not end the search.
        return not (self._is_trial and self._good and category_of_error(error) is Category.FAILED)

    def has_waited_for(self, error: TaskError, pending: PendingExample) -> bool:
        """Return whether the gateway has already waited for an overloaded server as long as the run would."""
        waited_s = 0.0 if pending.reply is None else pending.reply.waited_s
        return waited_s > (self._max_wait_s or math.inf) and category_of_error(error) is Category.BUSY

    def _may_hold(self, error: TaskError) -> bool:
        if self._waits:
            return True
        return self._holds and is_infrastructure_failure(error) and (bool(self._good) or may_pass(error))

    def _error_of_further_metric(self, pending: PendingExample) -> TaskError | None:
        """Return the error of a further metric that has worked before. It fails no row, but may be an outage."""
        if not (self._waits and self._good) or pending.reply is None or pending.reply.scores is None:
            return None
        errors = pending.reply.scores.errors
        return next((error for name, error in errors.items() if name not in self._unprobed_metrics), None)

    def hold_unbuilt(self, error: MeshError) -> bool:
        """Hold the queued examples after a failed build, if a probe can show whether that is an outage."""
        if not (self._waits and self._good):
            return False
        failure = TaskError(type(error).__name__, str(error), code=Reason.BUILD_FAILED)
        for index in self._plan.start_over():
            self._pending[index].reply = None
            self.is_final(Row(index, 0.0, None, failure))
        return True

    def step(self, *, is_drained: bool) -> Iterator[Row]:
        """Start what is due, and yield the failed rows that have become final. Raises AppError for a failed build."""
        if self.hopeless is not None:
            return
        self.detector.good = len(self._good)
        for action in self.detector.step(self._clock(), is_drained=is_drained):
            match action:
                case Start(index):
                    self._pending[index].reply = None
                    self._perform(self._plan.add(index))
                case Pause():
                    self._probed = []
                    self.detector.put_back(self._plan.take_unsent())
                case Probe():
                    self._pending[PROBE] = self._probe(action)
                    self._perform(self._plan.add(PROBE))
                case Accept(index):
                    row = self._pending[index].failure
                    assert row is not None, "only a held failure is accepted"
                    if row.error is not None and row.error.code == Reason.BUILD_FAILED:
                        raise AppError(row.error.message, reason=Reason.BUILD_FAILED)
                    yield row
                case GiveUp():
                    self.hopeless = self._error_of(action)

    def _error_of(self, end: GiveUp) -> MeshError:
        if end.index is not None:
            return outage_error(end.error, f"a server keeps failing on example {end.index}, though not on all")
        if self._good or is_infrastructure_failure(end.error):
            return outage_error(end.error)
        return MeshError(f"no example succeeded, so the run was stopped; the last error was {summarize(end.error)}")

    def _probe(self, probe: Probe) -> PendingExample:
        if probe.number >= len(self._probed):
            self._probed = list(reversed(self._good))
        good = self._probed[probe.number]
        is_scored = good.prediction is not None and (self._only_scores or probe.stage == "metric")
        options = replace(
            self._options,
            cache=False,
            is_probe=True,
            original=good.original,
            rebuild=probe.stage == "build",
            prediction=pack(good.prediction) if is_scored else None,
        )
        return PendingExample(good.example, good.packed, options, good.state)

    def provisional_rows(self) -> Iterator[Row]:
        """Yield the held failures that a stopped run should store: those with a prediction, or all if it gave up."""
        for pending in list(self._pending.values()):
            row = pending.failure
            if row is not None and (pending.kept is not None or (self.hopeless and row.error is not None)):
                error = row.error or TaskError("MeshError", "a further metric failed", code=MeshError.code)
                yield replace(row, score=0.0, error=replace(error, is_provisional=True))


def _stage_of(row: Row) -> Stage:
    if row.error is not None and row.error.code == Reason.BUILD_FAILED:
        return "build"
    return "program" if row.prediction is None else "metric"
