"""Keeps a teacher's partly right run from replacing the user's labels, unless the user has set a threshold. No I/O.

The best runs may all be half right, and only a metric from 0 to 1 has a known perfect score. So in any other run, a
step that contradicts a label shows that label instead of its own outputs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeAlias

from meshnode.optimization.demo_fields import DemoFields
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demo_labels import is_blank, values_of

#: The inputs and outputs of each predictor's last call.
Steps: TypeAlias = Mapping[str, Mapping[str, Any]]


def is_perfect(score: float, seen: Iterable[float]) -> bool:
    """Return whether a run is fully right. seen: the metric's other scores."""
    return score == 1 and all(one <= 1 for one in seen)


def contradicts(predicted: Mapping[str, Any], example: Example, outputs: Iterable[str]) -> bool:
    """Return whether one of these outputs differs from its label."""
    labeled = [name for name in outputs if name in predicted and not is_blank(example.get(name))]
    return any(values_of(predicted[name]) != values_of(example[name]) for name in labeled)


def with_labels(steps: Steps, example: Example, fields: DemoFields) -> Steps | None:
    """Return a run in which no step contradicts a label, or None if the labeled example then shows as much."""
    corrected = {}
    for name, step in steps.items():
        outputs = fields.predicted.get(name, ())
        if contradicts(step, example, set(outputs).intersection(fields.outputs)):
            corrected[name] = labeled_step(step, example, outputs)
    if len(corrected) == len(steps) and all(step.keys() <= example.keys() for step in corrected.values()):
        return None
    return {**steps, **corrected}


def labeled_step(step: Mapping[str, Any], example: Example, outputs: Collection[str]) -> dict[str, Any]:
    """Return a step's inputs with the example's labels. Its other outputs, such as its reasoning, led elsewhere."""
    inputs = {name: value for name, value in step.items() if name not in outputs}
    return inputs | {name: example[name] for name in outputs if name in example}
