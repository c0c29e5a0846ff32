"""The wrapper for examples and predictions passed to metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.programs.tasks.inputs import CaseTolerantDict


class _Nested(dict[Any, Any]):
    """A dict inside `Fields`. It may have been a pydantic model, whose metric reads its values as attributes."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)


class Fields(CaseTolerantDict):
    """A dict whose values can be read as attributes, too: `prediction["answer"]` and `prediction.answer`.

    A field named as one of dict's own methods (`items`, say) is reached by its key only.
    """

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)


def _attribute(fields: Mapping[Any, Any], name: str) -> Any:
    try:
        return _with_attributes(fields[name])
    except KeyError:
        raise AttributeError(f"no field {name!r}; available: {', '.join(map(str, fields)) or 'none'}") from None


def _with_attributes(value: Any) -> Any:
    if type(value) is dict:
        return _Nested({key: _with_attributes(one) for key, one in value.items()})
    if type(value) is list and any(type(one) in (dict, list) for one in value):
        return list(map(_with_attributes, value))
    return value


def as_fields(value: Any) -> Any:
    """Wrap a mapping in `Fields`; return anything else (a dspy.Example, a string) unchanged."""
    return Fields(value) if isinstance(value, Mapping) and not isinstance(value, Fields) else value
