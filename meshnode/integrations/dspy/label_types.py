"""Checks the labels of a data file against the outputs of a program's signatures."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from datetime import date, datetime, time
from enum import Enum
from numbers import Number
from types import NoneType
from typing import Any, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

from meshnode.core.run_warnings import EXAMPLE
from meshnode.core.text.cell_values import parse_cell
from meshnode.core.text.suggestions import other_case, spelling_in
from meshnode.integrations.dspy.predictor_inputs import invalid_value_warning, not_valid
from meshnode.integrations.dspy.typed_values import is_plain, validated

_NOT_TEXT = (bool, date, datetime, time)


class CheckedLabels(NamedTuple):
    """values: the labels by column, as objects if they fit their types. For the warnings, see `MetricValues`.

    validation_errors: a message for each label that is neither valid nor blank, by output.
    """

    values: dict[str, Any]
    validation_errors: dict[str, str]
    warnings: list[str]
    typed_warnings: list[str]


def output_types(signatures: Sequence[Any]) -> dict[str, Any]:
    """Return the annotation of each output, unless the signatures disagree about it."""
    found: dict[str, list[Any]] = {}
    for signature in signatures:
        for name, field in signature.output_fields.items():
            found.setdefault(name, []).append(field.annotation)
    return {name: kinds[0] for name, kinds in found.items() if all(kind == kinds[0] for kind in kinds)}


def without_text_form(outputs: Mapping[str, Any]) -> list[str]:
    """Return the outputs whose labels a built-in metric can compare only after their conversion."""
    return [name for name, kind in outputs.items() if any(one in _NOT_TEXT for one in (kind, *get_args(kind)))]


def types_of(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an annotation for each value that is an object, or a list of objects."""
    kinds = {name: _type_of(value) for name, value in fields.items()}
    return {name: kind for name, kind in kinds.items() if not is_plain(kind)}


def _type_of(value: Any) -> Any:
    return list.__class_getitem__(type(value[0])) if type(value) is list and value else type(value)


def choices_of(signature: Any) -> dict[str, list[str]]:
    """Return the spellings of each output that is a `Literal` or an enum, or a list of one."""
    found = {name: _choices(field.annotation) for name, field in signature.output_fields.items()}
    return {name: values for name, values in found.items() if values}


def floats_of(signature: Any) -> list[str]:
    """Return the outputs that are declared as `float`, also as an optional one."""
    return [name for name, field in signature.output_fields.items() if field.annotation in (float, float | None)]


def _choices(kind: Any) -> list[str]:
    if get_origin(kind) is Literal:
        return list(map(str, get_args(kind)))
    if isinstance(kind, type) and issubclass(kind, Enum):
        return [str(spelling) for member in kind for spelling in (member, member.name, member.value)]
    parts = [_choices(one) for one in get_args(kind) if one is not NoneType]
    return [value for part in parts for value in part] if all(parts) else []


def check_labels(written: Mapping[str, Any], outputs: Mapping[str, Any], predicted: Mapping[str, Any]) -> CheckedLabels:
    """Give each label its type in `outputs`, or else that of its field in the row's prediction, if there is one."""
    kinds = {**types_of(predicted), **outputs}
    checked = CheckedLabels({}, {}, [], [])
    for name in {**kinds, **predicted}:
        column = spelling_in(name, written)
        if column is None:
            continue
        label = written[column]
        checked.values[column] = label
        if name in kinds:
            try:
                checked.values[column] = _one_or_several(label, kinds[name])
            except ValueError as error:
                is_text = kinds[name] is str and label is not None  # built-in metrics compare any value as text
                warnings = checked.typed_warnings if is_text else checked.warnings
                flaw = _explained(error, label, kinds[name])
                if not (is_text or label is None or str(label).strip() == ""):
                    checked.validation_errors[name] = (
                        f"the label {label!r:.60} of {name!r} is {not_valid(kinds[name], flaw)}"
                    )
                problem = invalid_value_warning(name, kinds[name], flaw)
                warnings.append(f'{problem}, or convert it in a metric with labels="written"{EXAMPLE}{label!r:.60}')
                continue
        label = checked.values[column]
        value = predicted.get(name)
        if type(label) is not str or value is None:
            continue
        if type(value) is str and not value.startswith("[") and _holds(label, list):
            checked.warnings.append(
                f"a value of {name!r} looks like a list, but is compared as text; if it holds several right "
                f"answers, give --map {name}:json={column}"
            )
        elif type(value) is not str and (kinds.get(name, str) is str or _holds(label, type(value))):
            try:
                checked.values[column] = _like(label, value)
            except ValueError:
                checked.typed_warnings.append(
                    f"a value of {name!r} stays text, because it does not fit the type of its prediction, "
                    f'{type(value).__name__}; convert it in the metric with labels="written"'
                )
    return checked


def untyped_warnings(
    written: Mapping[str, Any], typed: Collection[str], inputs: Collection[str], predicted: Mapping[str, Any]
) -> list[str]:
    """Return a warning about the columns without a type.

    If any label has one, it names only those whose text is a list, a dict, or one of the predicted objects.
    """
    others = [name for name in written if name not in typed and name not in inputs]
    if typed and others:
        spellings = _spellings(predicted, typed)
        cells = {name: written[name] for name in others if isinstance(written[name], str)}
        others = [name for name, cell in cells.items() if cell.casefold() in spellings or _holds(cell, list | dict)]
    if not others:
        return []
    return [
        f'labels="typed" leaves {", ".join(map(repr, others))} as written, because no output has such a name; rename a '
        'label with --map OUTPUT=COLUMN, or convert it in the metric with labels="written"'
    ]


def _spellings(predicted: Mapping[str, Any], labels: Collection[str]) -> set[str]:
    """Return the predicted scalars that are not strings as a cell would hold them, in lower case."""
    found = []
    for name, value in predicted.items():
        if isinstance(value, Enum):
            found += [value, value.value]
        elif isinstance(value, date | time):
            found += [value, value.isoformat()]
        elif isinstance(value, Number | UUID) and other_case(name, labels) is None:  # else an id may match by chance
            found.append(value)
    return {str(one).casefold() for one in found}


def _like(label: str, predicted: Any) -> Any:
    """Convert a label to the type of a predicted value. Raises ValueError."""
    if type(predicted) is int:  # in another row, the program may return a fraction
        return validated(label, int | float)
    kind = _type_of(predicted)
    return validated(label, type(predicted) if is_plain(kind) else kind)


def _one_or_several(label: Any, kind: Any) -> Any:
    """Convert a label, or a list of several right ones. Raises ValueError."""
    if kind == str | None and label == "":  # a cell has no other way to hold None
        return None
    try:
        return validated(label, kind)
    except ValueError:
        with contextlib.suppress(ValueError):
            if isinstance(label, list) and label:
                return [validated(one, kind) for one in label]
        raise


def _explained(error: ValueError, label: Any, kind: Any) -> ValueError:
    """Replace a label's validation error if it would not reveal the flaw."""
    if label is None:
        return ValueError("it is blank")
    if not isinstance(label, str):
        return error
    stripped = label.strip()
    if not stripped:
        return ValueError("it is blank")
    with contextlib.suppress(ValueError):
        validated(stripped, kind)
        return ValueError("it has spaces around it")
    if stripped.startswith(("[", "{")) and not _holds(stripped, object):
        return ValueError("it is malformed, or has an unquoted item such as nan or ...")
    return error


def _holds(cell: Any, kind: Any) -> bool:
    try:
        return isinstance(cell, str) and cell.startswith(("[", "{")) and isinstance(parse_cell(cell), kind)
    except ValueError:
        return False
