"""Stores the outcome of `mesh.Evaluate` as an ordinary run."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings
from meshnode.core.serialization import pack
from meshnode.errors import MeshError
from meshnode.evaluation.dataset import digest_of, fields_of
from meshnode.evaluation.metrics.results import measure
from meshnode.evaluation.request import KIND, PreparedRun, run_settings
from meshnode.evaluation.result_warnings import with_warnings
from meshnode.evaluation.results import Row
from meshnode.evaluation.row_aggregator import RowAggregator
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.stored_row import to_finished
from meshnode.evaluation.table_export import plain
from meshnode.integrations.dspy.compiled_state import state_of
from meshnode.integrations.dspy.proxy import program_of
from meshnode.programs.tasks.observation import TaskObserver, TaskOptions
from meshnode.programs.tasks.result import TaskError
from meshnode.storage.runs import MESH, NAME

log = get_logger("meshnode.dspy")

_FAILED = TaskError("Error", "the program or the metric raised; DSPy has logged the exception")


class EvaluationRecord:
    """Records one call of `mesh.Evaluate`. `observer` collects the conditions of all its program calls."""

    def __init__(self, program: Any, metric: Any, mesh_id: str, name: str | None) -> None:
        self.observer = TaskObserver(TaskOptions())
        self._program = program_of(program) or getattr(program, "__name__", type(program).__name__)
        self._state: bytes | None = None
        with suppress(MeshError, AttributeError):  # not serializable, or a plain function
            self._state = state_of(program)
        self._settings = {MESH: mesh_id, **run_settings(metric, self._state), **({NAME: name} if name else {})}
        self._name = getattr(metric, "__name__", "metric")
        self._rows = RowAggregator(keep=False, on_row=None, now=time.monotonic())

    def save(self, outcomes: Sequence[tuple[Any, Any, Any] | tuple[Any]], *, complete: bool) -> str:
        """Store (example, prediction, score) for each row, or (example,) if it failed. Returns the run's id."""
        facts, rows = tuple(self.observer.facts), []
        self._rows.statistics.conditions.add(facts)
        for index, (example, *scored) in enumerate(outcomes):
            row = self._scored(index, *scored) if scored else Row(index, 0.0, error=_FAILED)
            packed = pack(_serializable(example))
            self._rows.accept(row, digest_of(packed))
            whole = replace(row, facts=() if index else facts, example=packed, at=time.time())
            rows.append(to_finished(whole, digest_of(packed)))
        prepared = PreparedRun(KIND, self._program, self._settings, state=self._state)
        with collect_warnings(log.warning) as warnings, OpenRun(None, prepared, durability="background") as run:
            for warning in list(self.observer.warnings):
                warnings.add(warning, is_shown=True)
            result = self._rows.result(
                time.monotonic(), "local", retries=0, hedges=0, complete=complete, run=run.run_id
            )
            truncated, cached = (min(count, len(rows)) for count in (self.observer.truncated, self.observer.cached))
            result = replace(result, nodes={}, truncated=truncated, cached=cached)
            run.add(rows)
            run.end_with(with_warnings(result))
        if run.save_error:
            log.warning(run.save_error)
        return run.run_id

    def _scored(self, index: int, prediction: Any, result: Any) -> Row:
        row = Row(index, 0.0, _serializable(prediction))
        try:
            score, details = measure({self._name: lambda *_: result}, None, None)
        except (TypeError, ValueError) as error:
            return replace(row, error=TaskError.from_exception(error))
        return replace(row, score=score).with_details(details)


def _serializable(value: Any) -> Any:
    fields = dict(fields_of(value) or {"output": value})
    try:
        pack(fields)
    except MeshError:
        return plain(fields)
    return fields
