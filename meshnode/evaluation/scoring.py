"""Turns a worker's reply into a row, using the worker's score or a caller's metric run in a thread."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from meshnode.evaluation import metrics
from meshnode.evaluation.metric_arguments import as_fields
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import TaskError, TaskReply

METRIC_THREADS = 8


class Scorer:
    """Builds rows and passes each to `finished` on the event loop. A named metric is computed by the workers."""

    def __init__(self, metric: str | metrics.Metric, finished: Callable[[Row], None]) -> None:
        self._metric = None if isinstance(metric, str) else metric
        self.worker_metric = metric if isinstance(metric, str) and metric != NO_METRIC else None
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
            error = TaskError("LookupError", "the worker returned no score")
        if error is not None or self._threads is None:
            score = 0.0 if error is not None or reply.score is None else reply.score
            self._finished(Row(index, score, prediction, error, node, reply.seconds))
            return
        # Copy the context, so that the caller's dspy.context applies in the metric.
        self.measuring += 1
        run = contextvars.copy_context().run
        work = self._threads.submit(run, self._measure, example, prediction)
        work.add_done_callback(partial(self._measured, index, prediction, node, reply.seconds))

    def close(self) -> None:
        """Shut down without waiting. Results of running metrics are discarded."""
        self._closed = True
        self._finished = _forget  # breaks the reference cycle with the owner
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    def _measure(self, example: Any, prediction: Any) -> tuple[float, TaskError | None]:
        assert self._metric is not None
        try:
            return metrics.score(self._metric, as_fields(example), as_fields(prediction)), None
        except BaseException as error:  # whatever a user's metric raises, exit() too, is that row's outcome
            return 0.0, TaskError.from_exception(error)

    def _measured(
        self, index: int, prediction: Any, node: str, seconds: float, work: Future[tuple[float, TaskError | None]]
    ) -> None:
        """Pass a result from the metric's thread to the loop, which may be gone after a cancellation."""
        if not work.cancelled() and not self._closed:
            score, error = work.result()
            self._loop.call_soon_threadsafe(self._emit, Row(index, score, prediction, error, node, seconds))

    def _emit(self, row: Row) -> None:
        self.measuring -= 1
        self._finished(row)


def _forget(_: Row) -> None:
    """Discard a row."""
