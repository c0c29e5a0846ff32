"""Connects a node's components to its controllers, as parameters and sources of statistics."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.node.controllers.cache_size import HELD, LOST, MISSED, SAVED, CacheSizeController
from meshnode.node.controllers.model_bindings import ModelBindings
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Value
from meshnode.node.controllers.service import Controllers
from meshnode.node.controllers.worker_count import BUSY, PACE, THREADS, WAITING, WorkerCountController
from meshnode.node.features.task_service import TaskService

if TYPE_CHECKING:
    from meshnode.evaluation.metrics import Metric
    from meshnode.models.cache.service import LmCache
    from meshnode.models.cache.store import Store
    from meshnode.models.service import Models


def tune_workers(controllers: Controllers, work: TaskService, threads: int) -> None:
    """Tune the number of worker processes, up to one per core. threads: slots per worker."""
    controllers.gather(_PoolStats(controllers, work, threads))


def tune_cache(controllers: Controllers, cache: LmCache | None) -> None:
    """Tune the local cache size, from a quarter to four times the configured size."""
    store = None if cache is None else cache.store
    if store is None:
        return

    def write(value: Value) -> None:
        assert isinstance(value, int)
        store.resize(value)

    fixed = store.max_bytes
    parameter = TunableParameter(
        name="cache",
        kind="cache",
        fixed=fixed,
        read=lambda: store.max_bytes,
        write=write,
        least=max(1, fixed // 4),
        most=4 * fixed,
    )
    controllers.gather(_CacheStats(store))
    controllers.engine.attach(parameter, CacheSizeController())


def tune_models(
    controllers: Controllers, models: Models, metrics: Mapping[str, Metric], supervisor: Supervisor
) -> None:
    """Tune each endpoint's concurrency and each group's preferred model.

    metrics: the app's metrics, for quality checks. supervisor: runs those checks.
    """
    offered: Callable[[], Mapping[str, float]] | None = None

    def collect() -> Mapping[str, float]:
        nonlocal offered
        if offered is None:
            if not models.own:
                return {}  # most nodes never offer a model
            offered = ModelBindings(controllers, models, metrics, supervisor)
        return offered()

    collect()
    controllers.gather(collect)


class _CacheStats:
    """Supplies cache statistics, including the recent fraction lost to evictions."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._before: tuple[float, float] | None = None

    def __call__(self) -> Mapping[str, float]:
        saved, missed = self._store.saved_s, self._store.missed_s
        before, self._before = self._before or (0.0, 0.0), (saved, missed)
        facts = {SAVED: saved, MISSED: missed, HELD: float(self._store.bytes)}
        again = saved - before[0] + missed - before[1]
        return {**facts, LOST: (missed - before[1]) / again} if again > 0 else facts


class _PoolStats:
    """Supplies pool statistics, including throughput while saturated.

    The pool may start late, when the first app is pushed.
    """

    def __init__(self, controllers: Controllers, work: TaskService, threads: int) -> None:
        self._controllers = controllers
        self._work = work
        self._threads = threads
        self._full: tuple[float, int] | None = None  # (time, tasks done) at the last saturated sample
        self._attached = False
        self._attach()

    def _attach(self) -> None:
        """Register the worker count parameter once the pool exists."""
        work = self._work
        if self._attached or not work.may_resize:
            return

        def write(value: Value) -> None:
            assert isinstance(value, int)
            work.resize(value)

        parameter = TunableParameter(
            name="workers",
            kind="workers",
            fixed=work.workers,
            read=lambda: work.workers,
            write=write,
            most=max(work.workers, os.cpu_count() or 1),
        )
        self._controllers.engine.attach(parameter, WorkerCountController(self._controllers.demand))
        self._attached = True

    def __call__(self) -> Mapping[str, float]:
        self._attach()
        pool, now = self._work.statistics(), time.monotonic()
        if "busy" not in pool:
            return {}  # there are no workers yet
        facts = {THREADS: float(self._threads), BUSY: float(pool["busy"]), WAITING: float(pool["waiting"])}
        before, self._full = self._full, (now, pool["done"]) if pool["busy"] >= pool["slots"] else None
        if before is not None and self._full is not None:
            facts[PACE] = (pool["done"] - before[1]) / (now - before[0])
        return facts
