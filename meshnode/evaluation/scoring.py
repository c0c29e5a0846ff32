"""Turns a worker's reply into a row, using the worker's score or a caller's metric run in a thread."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from meshnode.account import Step
from meshnode.evaluation.failures import budget_error_of, is_infrastructure_failure
from meshnode.evaluation.metrics.results import Metrics, as_list, measure, resolve
from meshnode.evaluation.metrics.step_feedback import add_step_feedback
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import TaskError, TaskReply
from meshnode.programs.adapters import default_adapter
from meshnode.programs.tasks.observation import TaskObserver, TaskOptions, current_observer
from meshnode.programs.tasks.result import Scores
from meshnode.programs.tasks.run_context import current_run, run_context

METRIC_THREADS = 8


class Scorer:
    """Builds rows and passes each to `finished` on the event loop. A named metric is computed by the workers.

    traced: add the first metric's feedback to the steps of each reply. run_id: pays for a function's model requests.
    """

    def __init__(
        self, metric: Metrics, finished: Callable[[Row], None], *, traced: bool = False, run_id: str = ""
    ) -> None:
        self._payer = current_run().payer or run_id
        self._traced = traced
        names = [one for one in as_list(metric) if isinstance(one, str)]
        self._metric = None if names == as_list(metric) else resolve(metric)
        self.worker_metric = names[0] if self._metric is None and names[0] != NO_METRIC else None
        self.further_metrics = tuple(names[1:]) if self._metric is None else ()
        self.needs_objects = self._metric is not None and default_adapter() is not None
        self._finished = finished
        self._loop = asyncio.get_running_loop()
        self._threads = (
            None if self._metric is None else ThreadPoolExecutor(METRIC_THREADS, thread_name_prefix="metric")
        )
        self._closed = False
        self.measuring = 0  # replies being scored in threads

    def score(self, index: int, example: Any, reply: TaskReply, prediction: Any, node: str) -> None:
        """Score a reply whose prediction is already unpacked."""
        error = reply.error
        if error is None and self.worker_metric is not None and reply.score is None:
            error = TaskError("LookupError", "the worker returned no score", code="LookupError")
        row = Row(index, 0.0, prediction, error, node, reply.seconds)
        if error is not None or self._threads is None:
            self._finished(row if error is not None else _scored(row, reply.score or 0.0, reply.scores))
            return
        # Copy the context, so that the caller's dspy.context applies in the metric.
        self.measuring += 1
        steps = reply.account.steps if self._traced and reply.account is not None else []
        with run_context(payer=self._payer):
            context = contextvars.copy_context()
        work = self._threads.submit(context.run, self._measure, example, row, steps, reply.objects)
        work.add_done_callback(self._measured)

    def close(self) -> None:
        """Shut down without waiting. Results of running metrics are discarded."""
        self._closed = True
        self._finished = _forget  # breaks the reference cycle with the owner
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    @cached_property
    def _restore(self) -> Callable[[Any, Any, bytes], Any]:
        adapter = default_adapter()
        assert adapter is not None
        assert self._metric is not None
        return adapter.restorer(list(self._metric.values()))

    def _measure(self, example: Any, row: Row, steps: list[Step], objects: bytes) -> Row:
        assert self._metric is not None
        observer = TaskObserver(TaskOptions())  # sees a judge's failure, even if the metric hides it
        current_observer.set(observer)
        try:
            prediction = self._restore(example, row.prediction, objects) if objects else row.prediction
            scored = _scored(row, *measure(self._metric, example, prediction))
            add_step_feedback(self._metric, example, prediction, steps)
            return scored if observer.failure is None else replace(row, error=observer.failure)
        except BaseException as error:  # whatever a user's metric raises, exit() too, is that row's outcome
            return replace(row, error=observer.failure or TaskError.from_exception(error))

    def _measured(self, work: Future[Row]) -> None:
        """Pass a result from the metric's thread to the loop, which may be gone after a cancellation."""
        if not work.cancelled() and not self._closed:
            self._loop.call_soon_threadsafe(self._emit, work.result())

    def _emit(self, row: Row) -> None:
        self.measuring -= 1
        self._finished(row)


def _forget(_: Row) -> None:
    """Discard a row."""


def _scored(row: Row, score: float, details: Scores | None) -> Row:
    """Return a row with its scores. An outage of any metric's model fails the row, so that it can run again."""
    if details is not None:
        for error in details.errors.values():
            if is_infrastructure_failure(error) or budget_error_of(error):
                return replace(row, error=error)
    return replace(row, score=score).with_details(details)
