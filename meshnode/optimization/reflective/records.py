"""Describes rows to the reflection model: what a predictor received, what it produced, and how that was judged."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from meshnode.account import Step
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.labels import split
from meshnode.evaluation.metrics.step_feedback import values_of
from meshnode.evaluation.results import Row, plain

Example: TypeAlias = Mapping[str, Any]


def records_for(predictor: str | None, rows: Iterable[tuple[Example, Row]]) -> list[dict[str, Any]]:
    """Return a record for each row that says something about a predictor. None stands for a program's only one."""
    records = []
    for example, row in rows:
        steps = [] if row.account is None else row.account.steps
        own = steps[:1] if predictor is None and len(steps) == 1 else [one for one in steps if one.name == predictor]
        was_skipped = predictor is not None and steps and not own and row.error is None
        if not was_skipped and not is_infrastructure_failure(row.error):
            records.append(_record(plain(dict(example)), row, own[-1] if own else None))
    return records


def _record(example: Example, row: Row, step: Step | None) -> dict[str, Any]:
    prediction = plain(row.prediction)
    labels = ("answer",) if prediction is None else prediction if isinstance(prediction, Mapping) else ()
    inputs, expected, _ = split(example, prediction, labels)
    outputs = prediction or "None."
    if step is not None:
        inputs, outputs = values_of(step.inputs), values_of(step.outputs)
        if expected is None and isinstance(inputs, Mapping):
            expected = {name: value for name, value in example.items() if name not in inputs}
    record = {"Inputs": inputs, "Generated Outputs": outputs}
    if row.error is None and (feedback := (step.feedback if step is not None else "") or row.feedback):
        return record | {"Feedback": feedback}
    if outputs != prediction and prediction:
        record["Final Outputs of the Program"] = prediction
    if expected:
        record["Expected Outputs of the Program"] = expected
    failure = None if row.error is None else f"The program failed with {row.error.type}: {row.error.message}"
    return record | {"Feedback": failure or f"The program scored {row.score:g}."}
