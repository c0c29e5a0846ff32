"""Scores one prediction with one or more metrics, each of which may return several scores and feedback."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, SupportsFloat, TypeAlias

from meshnode.evaluation.metrics import Metric, as_score, find
from meshnode.evaluation.metrics.arguments import metric_arguments
from meshnode.programs.metric_labels import is_labels_error
from meshnode.programs.tasks.result import Scores, TaskError

MAX_SCORES = 64  # per metric
MAX_FEEDBACK_CHARS = 20_000

#: A name, a function, or a list of them. The first one gives the run's score.
Metrics: TypeAlias = str | Metric | Sequence[str | Metric]


def as_list(metrics: Metrics) -> list[str | Metric]:
    """Return one metric or several as a list without repeats."""
    given = [metrics] if isinstance(metrics, str) or callable(metrics) else list(metrics)
    return [one for at, one in enumerate(given) if one not in given[:at]]


def resolve(metrics: Metrics, own: Mapping[str, Metric] | None = None) -> dict[str, Metric]:
    """Return the functions by display name. own: the app's metrics. Raises UnknownMethod."""
    found: dict[str, Metric] = {}
    for metric in as_list(metrics):
        name = metric if isinstance(metric, str) else getattr(metric, "__name__", type(metric).__name__)
        found[f"{name}#{len(found) + 1}" if name in found else name] = (
            find(metric, own) if isinstance(metric, str) else metric
        )
    return found


def measure(
    metrics: Mapping[str, Metric], example: Any, prediction: Any, *, of_app: bool = False
) -> tuple[float, Scores | None]:
    """Return the first metric's score, and the details if there are any.

    An error of the first metric is raised. Any other metric that raises scores 0, so it cannot change the run's score.
    A `labels_error` is always raised. of_app: the names are those of an app, which that error's advice depends on.
    """
    scores: dict[str, float] = {}
    feedback: list[str] = []
    errors: dict[str, TaskError] = {}
    has_several = len(metrics) > 1
    for name, metric in metrics.items():
        try:
            with metric_arguments(metric, example, prediction, name if of_app else None) as arguments:
                scores[name], parts, text = _read(metric(*arguments))
        except Exception as error:
            if not scores or is_labels_error(error):
                raise
            errors[name] = TaskError.from_exception(error)
            scores[name], parts, text = 0.0, {}, f"{errors[name].type}: {errors[name].message}"
        scores |= {f"{name}.{key}" if has_several or key == name else key: value for key, value in parts.items()}
        if text:
            feedback.append(f"{name}: {text}" if has_several else text)
    score = next(iter(scores.values()))
    if len(scores) == 1 and not feedback:
        return score, None
    return score, Scores(scores if len(scores) > 1 else {}, "\n".join(feedback)[:MAX_FEEDBACK_CHARS], errors)


def _read(result: Any) -> tuple[float, dict[str, float], str]:
    """Split a metric's result into its score, further scores and feedback."""
    if isinstance(result, Mapping):
        fields = result
    elif callable(to_dict := getattr(result, "toDict", None)):  # a dspy.Prediction
        fields = to_dict()
    else:
        return as_score(result), {}, str(getattr(result, "feedback", None) or "")
    numbers = {
        str(key): as_score(value)
        for key, value in fields.items()
        if key != "score" and isinstance(value, SupportsFloat) and not hasattr(value, "__len__")
    }
    if len(numbers) > MAX_SCORES or not (numbers or "score" in fields):
        raise TypeError(f"the metric returned a {type(result).__name__}; give it 1 to {MAX_SCORES} numbers by name")
    texts = [
        str(value) if key == "feedback" else f"{key}: {value}"
        for key, value in fields.items()
        if key != "score" and (isinstance(value, str) or key == "feedback") and value
    ]
    if "score" not in fields:
        return next(iter(numbers.values())), numbers, "\n".join(texts)
    return as_score(fields["score"] if fields is result else result), numbers, "\n".join(texts)
