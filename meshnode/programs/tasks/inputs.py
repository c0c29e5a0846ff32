"""Matches the columns of an example to the names that a program or metric reads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.core.text.suggestions import other_case


class CaseTolerantDict(dict[str, Any]):
    """A dict in which `["question"]` finds the column "Question", unless there is an exact match."""

    __slots__ = ()

    def __missing__(self, name: str) -> Any:
        if (column := other_case(name, self)) is None:
            raise KeyError(name)
        return self[column]

    def get(self, name: str, default: Any = None) -> Any:
        """Return what `[name]` would, or else the default."""
        try:
            return self[name]
        except KeyError:
            return default


def case_tolerant(inputs: Mapping[str, Any]) -> Mapping[str, Any]:
    """Wrap inputs that have a capital letter in a name. Others stay a plain dict, which is serialized faster."""
    return CaseTolerantDict(inputs) if any(str(name) != str(name).lower() for name in inputs) else inputs
