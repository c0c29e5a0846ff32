"""The caller's side of a DSPy teacher's runs, for selections and optimizations; see `integrations.dspy.demos`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import wraps
from typing import Any

from consensus.selection.candidates import fields_of
from meshnode.evaluation.metrics import Metric
from meshnode.evaluation.metrics.fields import as_fields
from meshnode.evaluation.options import NO_METRIC
from meshnode.optimization.demo_kinds import MAX_SET_BYTES, fitting
from meshnode.optimization.demos.provenance import encode_demo
from meshnode.optimization.demos.round_spec import BOOTSTRAP, PREDICTED, SCORED
from meshnode.programs.metric_labels import with_labels


def teacher_keys(metric: str | Metric, labeled: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the state keys that make each run a teacher's. It sees the labeled examples, except the run's own."""
    shown = [fields_of(encode_demo(one)) for one in labeled]
    options = {
        "metric": metric if isinstance(metric, str) else NO_METRIC,
        "labelled": fitting(shown, MAX_SET_BYTES) or shown[:1],
    }
    return {BOOTSTRAP: options}


def teacher_score(response: Mapping[str, Any]) -> float:
    """Return the score that a named metric has given a teacher's run."""
    return float(response.get(SCORED, 1.0))  # old rows have only the demos that were accepted


def teacher_metric(metric: str | Metric) -> Metric:
    """Return the metric of a teacher's runs. The worker has already applied a named one."""
    if isinstance(metric, str):
        return with_labels(lambda _, response: teacher_score(response), "written")  # it reads no label

    @wraps(metric)
    def score(example: Any, response: Any) -> Any:
        is_teachers = isinstance(response, Mapping) and PREDICTED in response  # an outage probe is an ordinary run
        return metric(example, as_fields(response[PREDICTED]) if is_teachers else response)

    return score
