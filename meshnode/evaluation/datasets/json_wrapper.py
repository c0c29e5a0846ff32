"""Decides whether a file with a single JSON object is one example or a wrapper around many.

Tools wrap rows in an object ({"version": …, "data": [{…}, …]}), and pandas writes columns by default. Read as one
example, such a file would score 0 without an error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.field_names import is_common_name, shape_of

#: Common keys for the list of examples.
_HOLDERS = frozenset(
    {"data", "dataset", "examples", "rows", "records", "items", "instances", "samples", "entries", "questions"}
    | {"goldens", "cases", "test_cases", "testcases", "train", "training", "test", "testing", "dev", "eval"}
    | {"trainset", "devset", "testset", "validation", "valid", "val"}
)
#: Lists of objects that belong to one example.
_PARTS = frozenset({"messages", "conversation", "conversations", "turns", "dialog", "dialogue", "history", "tools"})
_LABEL = "answer"
_MANY_KEYS = 20  # more numbered keys than one example has choices
_BY_ROWS = 'write it with df.to_json("data.jsonl", orient="records", lines=True)'


def is_example_list(name: str) -> bool:
    """Return whether this key of a wrapper object names its list of examples."""
    return name.casefold() in _HOLDERS


def examples_within(value: dict[str, Any], error: Callable[[str], InvalidInput]) -> Sequence[dict[str, Any]]:
    """Return the examples in a file's only object: the object itself or its list. `error` builds exceptions."""
    if _is_by_column(value):
        raise error(f"the data is arranged by column, not by example; {_BY_ROWS}")
    if _LABEL in value:
        return [value]
    lists = {name: rows for name, rows in value.items() if _are_objects(rows)}
    holders = [name for name in lists if is_example_list(name)]
    if not holders and len(lists) == 1:
        [(name, rows)] = lists.items()
        if (len(value) == 1 and name not in _PARTS) or all(_LABEL in row for row in rows):
            holders = [name]
    if len(holders) > 1:
        names = " and ".join(map(repr, holders))
        raise error(f"it has examples under {names}; take one list: jq -c '.{holders[0]}[]' FILE > {holders[0]}.jsonl")
    if holders:
        examples: list[dict[str, Any]] = lists[holders[0]]
        return examples
    nested = {f".{name}": inner for name, inner in value.items() if is_example_list(name) and isinstance(inner, dict)}
    for path, inner in {**nested, "": value}.items():
        if _is_keyed_by_id(inner):
            are_objects = _are_objects(list(inner.values()))
            rows = f"{path or '.'}[]" if are_objects else f"{path or '.'} | to_entries[]"
            raise error(f"its examples are keyed by name; convert it: jq -c '{rows}' FILE > data.jsonl")
    return [value]


def _is_keyed_by_id(value: Mapping[str, Any]) -> bool:
    """Return whether an object's keys identify examples, instead of naming the fields of one."""
    records = [one for one in value.values() if isinstance(one, dict) and one]
    if len(records) == len(value) > 1 and all(_LABEL in record for record in records):
        return True
    shapes = [shape_of(name) for name in value]
    if len(value) >= _MANY_KEYS and len(set(shapes)) == 1 and shapes[0]:
        return True
    if any(is_common_name(name) and not shape for name, shape in zip(value, shapes, strict=True)):
        return False
    if len(records) > 1 and 2 * len(records) > len(value):
        fields = Counter(name for record in records for name in record)
        return 2 * max(fields.values()) > len(records)
    return bool(value) and all(shapes) and (len(records) == len(value) or {*shapes} <= {"number", "sentence"})


def _are_objects(rows: Any) -> bool:
    return isinstance(rows, list) and bool(rows) and all(isinstance(row, dict) for row in rows)


def _is_by_column(value: Mapping[str, Any]) -> bool:
    """Return whether this is column-oriented output from pandas' `to_json` or a dataset's `to_dict`."""
    columns = list(value.values())
    if not columns:
        return False
    if all(isinstance(column, dict) for column in columns):
        index = list(columns[0])
        has_ids = len(columns) > 1 and any(map(is_common_name, value)) and not any(map(shape_of, value))
        is_index = all(key.isdigit() or (has_ids and shape_of(key)) for key in index)
        return bool(index) and is_index and all(list(column) == index for column in columns)
    if {"columns", "data"} <= value.keys() <= {"columns", "index", "data"}:
        return True
    return (
        len(columns) > 1
        and all(
            isinstance(column, list) and not any(isinstance(cell, dict | list) for cell in column) for column in columns
        )
        and len(columns[0]) > 1
        and len({len(column) for column in columns}) == 1
    )
