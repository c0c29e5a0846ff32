"""Decides whether a file with a single JSON object is one example or a wrapper around many.

Tools wrap rows in an object ({"version": …, "data": [{…}, …]}), and pandas writes columns by default. Read as one
example, such a file would score 0 without an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from meshnode.errors import InvalidInput

#: Common keys for the list of examples.
_HOLDERS = frozenset(
    {"data", "dataset", "examples", "rows", "records", "items", "instances", "samples", "entries", "questions"}
    | {"goldens", "cases", "test_cases", "testcases", "train", "training", "test", "testing", "dev", "eval"}
    | {"trainset", "devset", "testset", "validation", "valid", "val"}
)
#: Lists of objects that belong to one example.
_PARTS = frozenset({"messages", "conversation", "conversations", "turns", "dialog", "dialogue", "history", "tools"})
_LABEL = "answer"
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
    by_name = list(value.values())
    if len(by_name) > 1 and _are_objects(by_name) and all(_LABEL in row for row in by_name):
        raise error("its examples are keyed by name; convert it: jq -c '.[]' FILE > data.jsonl")
    return [value]


def _are_objects(rows: Any) -> bool:
    return isinstance(rows, list) and bool(rows) and all(isinstance(row, dict) for row in rows)


def _is_by_column(value: Mapping[str, Any]) -> bool:
    """Return whether this is column-oriented output from pandas' `to_json` or a dataset's `to_dict`."""
    columns = list(value.values())
    if not columns:
        return False
    if all(isinstance(column, dict) for column in columns):
        numbered = [str(number) for number in range(len(columns[0]))]
        return bool(numbered) and all(list(column) == numbered for column in columns)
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
