"""Collects a metric's feedback on each step of a run, if the metric has the signature of `dspy.GEPA`.

    def metric(example, prediction, trace=None, pred_name=None, pred_trace=None): ...

A trace is a list of (name, inputs, outputs), rebuilt from the steps of the run's account.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import wraps
from typing import Any

from msgspec.structs import replace

from channels.text import readable
from meshnode.account import Step
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.run_warnings import warn
from meshnode.core.text.json_text import from_json
from meshnode.core.tracebacks import one_line
from meshnode.evaluation.metrics import Metric
from meshnode.evaluation.metrics.fields import as_fields
from meshnode.evaluation.metrics.results import measure


def add_step_feedback(metrics: Mapping[str, Metric], example: Any, prediction: Any, steps: list[Step]) -> None:
    """Set the first metric's feedback on the last step of each name, in place. Its errors only cause a warning."""
    metric = next(iter(metrics.values()))
    if not steps or not _takes_predictor(metric):
        return
    trace = [(step.name, as_fields(values_of(step.inputs)), as_fields(values_of(step.outputs))) for step in steps]
    for name, at in {step.name: at for at, step in enumerate(steps)}.items():
        about = trace, name, [trace[at]]
        try:
            _, details = measure(
                {name: wraps(metric)(lambda *pair, about=about: metric(*pair, *about))}, example, prediction
            )
        except Exception as error:
            warn(f"the metric gave no feedback on {name!r}: {one_line(error)}")
            continue
        if details is not None:
            steps[at] = replace(steps[at], feedback=readable(details.feedback))


def values_of(text: str) -> Any:
    """Decode a step's inputs or outputs. Those that were truncated stay a string."""
    try:
        return from_json(text.encode())
    except UNDECODABLE:
        return text


def _takes_predictor(metric: Metric) -> bool:
    try:
        inspect.signature(metric).bind(*[None] * 5)
    except TypeError, ValueError:
        return False
    return True
