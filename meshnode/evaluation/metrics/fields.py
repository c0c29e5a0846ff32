"""The dicts in which metrics get the fields of an example or a prediction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.core.text.suggestions import other_case
from meshnode.programs.tasks.inputs import CaseTolerantDict


class _Nested(dict[Any, Any]):
    """A dict inside `Fields`. It may have been a pydantic model, whose metric reads its values as attributes."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, handler: Any) -> Any:
        return handler(dict)  # or a DSPy judge would be shown its repr, instead of JSON


class Fields(CaseTolerantDict):
    """A dict whose values can be read as attributes, too: `prediction["answer"]` and `prediction.answer`.

    A field named as one of dict's own methods (`items`, say) is reached by its key only.
    """

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)


class ExampleFields(CaseTolerantDict):
    """The fields for a real `dspy.Example`, which stores their `copy`, and so finds them in any letter case.

    read: receives the name of each field that is read.
    """

    __slots__ = ("_read",)

    def __init__(self, fields: Mapping[str, Any], read: set[str]) -> None:
        super().__init__(fields)
        self._read = read

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or other_case(name, self) is not None

    def __getitem__(self, name: str) -> Any:
        self._read.add(name)
        return super().__getitem__(name)

    def items(self) -> Any:
        """Return the items, which all count as read."""
        self._read.update(self)
        return super().items()

    def copy(self) -> ExampleFields:
        """Return a copy of the same class."""
        return ExampleFields(self, self._read)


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
