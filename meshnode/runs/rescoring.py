"""Scores a stored run's predictions with other metrics, as a new run. The program is not called."""

from __future__ import annotations

import reprlib
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, listen_for_warnings, warn
from meshnode.core.serialization import unpack
from meshnode.core.spill_buffer import SpillBuffer
from meshnode.core.text.counts import counted
from meshnode.core.text.suggestions import spelling_in
from meshnode.core.user_types import stand_ins
from meshnode.errors import BudgetUsedUp, InvalidInput
from meshnode.evaluation.dataset import packed_pair
from meshnode.evaluation.metrics.arguments import is_users
from meshnode.evaluation.metrics.results import Metrics, measure, resolve
from meshnode.evaluation.request import KIND, LABELS, METRICS, PreparedRun, metric_settings
from meshnode.evaluation.result_warnings import with_warnings
from meshnode.evaluation.results import EvaluationResult, Row, Spent
from meshnode.evaluation.row_aggregator import RowAggregator
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.stored_row import packed_values, to_row, with_scores
from meshnode.programs.adapters import default_adapter
from meshnode.programs.metric_labels import Labels, is_labels_error, labels_of
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Reason
from meshnode.runs.titles import shown_kind
from meshnode.storage.runs import NAME, PAGE_BYTES, PAGE_ROWS, Finished, Run, Runs

#: Scores the inputs of an evaluation with `predictions=True`, and passes each row to the callback in order.
#: Returns what the metrics spent.
Score: TypeAlias = Callable[[Iterable[Mapping[str, Any]], Callable[[Row], None]], Spent | None]

log = get_logger("meshnode.evaluation")

_decode_pending = msgspec.msgpack.Decoder(tuple[Finished, bool]).decode


def score_here(metrics: Metrics) -> Score:
    """Return a scorer that runs functions and built-in metrics in this thread. Raises UnknownMethod."""
    functions = resolve(metrics)
    adapter = default_adapter()
    restore = None if adapter is None else adapter.restorer(list(functions.values()))
    options = {labels_of(one) for one in functions.values() if is_users(one)}

    def score(inputs: Iterable[Mapping[str, Any]], on_row: Callable[[Row], None]) -> None:
        for index, given in enumerate(inputs):
            pair = packed_pair(given, index)
            try:
                example, prediction = map(unpack, pair)
                if options:
                    _check_lost_types(example, prediction, options)
                if restore is not None:
                    prediction = restore(example, prediction, b"")
                value, details = measure(functions, example, prediction)
            except Exception as error:
                if is_labels_error(error):
                    raise
                on_row(Row(index, 0.0, error=TaskError.from_exception(error)))
            else:
                on_row(Row(index, value).with_details(details))

    return score


def _check_lost_types(example: Mapping[str, Any], prediction: Mapping[str, Any], options: set[Labels | None]) -> None:
    """Raise InvalidInput if a label may have a typed form, which only a node knows, and is not taken as written."""
    advice = 'pass mesh= and labels="typed" for the types of a DSPy signature'
    for name, value in prediction.items():
        label = example.get(spelling_in(name, example) or name)
        if options != {"written"} and _may_stand_for(label, value):
            forms = f"{name!r} is {reprlib.repr(label)} as written, and its prediction is {reprlib.repr(value)}"
            raise InvalidInput(f'{forms}; {advice}, or labels="written"', reason=Reason.NEEDS_LABELS)
    for placeholder in stand_ins([example, prediction]):
        warn(f"the metric got a placeholder for a stored {placeholder.type}; evaluate again, or {advice}")


def _may_stand_for(label: Any, predicted: Any) -> bool:
    """Return whether a label is text that may spell a value of the predicted type."""
    if not isinstance(label, str) or isinstance(predicted, str | None):
        return False
    return not isinstance(predicted, list | dict) or label.lstrip().startswith(("[", "{", "("))


def rescore(
    source: Run,
    rows: Iterable[Finished],
    state: bytes | None,
    store: Runs,
    metrics: Metrics,
    score: Score,
    name: str | None,
) -> EvaluationResult:
    """Store the rescored rows as a new run, and return its result without rows. Blocks.

    A failure leaves no run, except that BudgetUsedUp leaves a stopped one with the scores that were paid for.
    """
    if source.kind != KIND:
        raise InvalidInput(
            f"run {source.run_id} is of kind {shown_kind(source.kind)!r}; only evaluations can be rescored"
        )
    dropped = (METRICS, LABELS, NAME, "detached", "kept_unasked")  # 0.9.0 expires a run with the last one
    settings = {key: value for key, value in source.settings.items() if key not in dropped}
    settings |= {**metric_settings(metrics), "rescored_from": source.run_id}
    prepared = PreparedRun(KIND, source.program, settings, {NAME: name or None}, state)
    with collect_warnings(log.warning) as warnings, OpenRun(store, prepared) as run:
        warnings.restore(source.summary, is_shown=True)  # they apply to its predictions
        writer, spent, used_up = _Writer(run), None, None
        try:
            try:
                with listen_for_warnings(warnings.add):  # the scorer's own result lacks the failed rows
                    spent = score(writer.inputs(rows), writer.take)
            except BudgetUsedUp as error:
                if not writer.done:
                    raise
                used_up = error
            result = writer.finish(source, is_whole=used_up is None)
        except BaseException:
            run.discard()
            raise
        result = with_warnings(replace(result, spent=spent, name=name, model=settings.get("model")))
        run.end_with(result)
    if used_up is not None:
        message = f"{used_up}; run {run.run_id} has the {counted(writer.done, 'row')} scored so far"
        raise BudgetUsedUp(message, advised_budget_usd=used_up.advised_budget_usd) from None
    return result


class _Writer:
    """Feeds stored rows to a scorer, and stores them with their new scores. The two may run in different threads."""

    def __init__(self, run: OpenRun) -> None:
        self._run = run
        self._pending = SpillBuffer(msgspec.msgpack.encode, _decode_pending)  # (row, whether it has a prediction)
        self._batch: list[Finished] = []
        self._batch_bytes = 0
        self._rows = RowAggregator(keep=False, on_row=None, now=time.monotonic())

    @property
    def done(self) -> int:
        return self._rows.done

    def inputs(self, rows: Iterable[Finished]) -> Iterator[dict[str, str]]:
        has_any = False
        for finished in rows:
            example, prediction = packed_values(finished)
            if prediction is not None and not example:
                raise InvalidInput("release 0.1.0 stored this run without its examples; evaluate it again")
            self._pending.append((finished, prediction is not None))
            if prediction is not None:
                has_any = True
                yield {"example": b64encode(example).decode(), "prediction": b64encode(prediction).decode()}
        if not has_any:
            raise InvalidInput("this run has no predictions to score; `meshnode runs show --failed` shows its errors")

    def take(self, scored: Row) -> None:
        while not (first := self._pending.take())[1]:
            self._add(first[0])
        self._add(with_scores(first[0], scored))

    def finish(self, source: Run, *, is_whole: bool) -> EvaluationResult:
        while is_whole and self._pending:
            self._add(self._pending.take()[0])
        self._run.add(self._batch)
        complete = is_whole and source.state == "done"
        result = self._rows.result(
            time.monotonic(), "local", retries=0, hedges=0, complete=complete, run=self._run.run_id
        )
        return replace(result, cost_usd=(source.summary or {}).get("cost_usd"))  # of the predictions

    def _add(self, finished: Finished) -> None:
        row = replace(to_row(finished, with_prediction=False), index=self._rows.done)  # the source may have gaps
        self._rows.statistics.conditions.add(row.facts or ())
        self._rows.accept(row, finished.digest)
        self._batch.append(finished)
        self._batch_bytes += len(finished.outcome)
        if len(self._batch) >= PAGE_ROWS or self._batch_bytes >= PAGE_BYTES:
            self._run.add(self._batch)
            self._batch, self._batch_bytes = [], 0
