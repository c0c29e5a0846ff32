"""Tells an example's labels from its inputs, for tables and reflection prompts. Scoring does not depend on this."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from meshnode.core.text.suggestions import spelling_in
from meshnode.evaluation.results import Row

SAMPLE_ROWS = 20  # enough for `label_fields`

_LABEL_NAME = re.compile(
    r"(?:.*_)?(?:answers?|labels?|targets?|solution|truth|gold)|(?:expected|gold|reference|correct|true)(?:_.*)?",
    re.IGNORECASE,
)


def is_label_name(name: str) -> bool:
    """Whether a field has a usual name for an expected output."""
    return _LABEL_NAME.fullmatch(name) is not None


def label_fields(rows: Iterable[Row], predicted: Collection[str] = ()) -> set[str]:
    """Return the fields of the examples that hold expected outputs, judging by a sample of a run's rows.

    The first rule that leaves both inputs and labels applies: the fields that the program also returns, in any letter
    case; those with a usual name, such as "gold_label"; those whose value the program returned in a row that scored.
    predicted: output fields known from other rows.
    """
    rows = [row for row in rows if isinstance(row.example, Mapping)]
    fields = {name for row in rows for name in row.example}
    returned = {*predicted, *(name for row in rows if isinstance(row.prediction, Mapping) for name in row.prediction)}
    shared = fields & {spelling_in(name, fields) or name for name in returned}
    named = {name for name in fields if is_label_name(str(name))}
    matched = {name for row in rows if row.score > 0 for name in _matched_fields(row)}
    return next((labels for labels in (shared, named, matched) if labels and labels != fields), shared)


def _matched_fields(row: Row) -> list[str]:
    """Return the example's fields whose value is also an output of another name."""
    outputs = row.prediction if isinstance(row.prediction, Mapping) else {None: row.prediction}
    values = {_comparable(value) for name, value in outputs.items() if name not in row.example} - {""}
    return [name for name, value in row.example.items() if _comparable(value) in values]


def _comparable(value: Any) -> str:
    return "" if value is None else str(value).strip().casefold()


def split(example: Any, prediction: Any, labels: Collection[str]) -> tuple[Any, Any, Any]:
    """Return a row's inputs, expected outputs and outputs. Outputs named like a label hide the others."""
    expected = {name: example[name] for name in example if name in labels} if isinstance(example, Mapping) else {}
    if not expected:
        return example, None, prediction
    inputs = {name: value for name, value in example.items() if name not in expected}
    if not isinstance(prediction, Mapping):
        return inputs, expected, prediction
    if inputs and example.keys() <= prediction.keys():  # the program returned its example, with additions
        prediction = {name: value for name, value in prediction.items() if name not in example} or prediction
    compared = [spelling_in(name, prediction) or name for name in expected]
    return inputs, expected, {name: prediction[name] for name in compared if name in prediction} or prediction
