"""The dicts in which metrics get the fields of an example or a prediction."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from meshnode.core.text.suggestions import other_case
from meshnode.programs.tasks.inputs import CaseTolerantDict
from meshnode.programs.tasks.value_views import View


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


class RecordFields(Fields):
    """The fields of a `dspy.Example` or a `dspy.Prediction`, with its class and its methods.

    read: receives the name of each field that may have been read, or was looked for in vain.
    """

    __slots__ = ("_read", "_record")

    def __init__(self, fields: Mapping[str, Any], record: Any, read: set[str]) -> None:
        super().__init__(fields)
        object.__setattr__(self, "_record", record)
        object.__setattr__(self, "_read", read)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._record)

    def __getattr__(self, name: str) -> Any:
        if name not in self and hasattr(self._record, name):
            self._read.update(self)
            return getattr(self._record, name)
        return _attribute(self, name)

    def __getitem__(self, name: str) -> Any:
        self._read.add(name)
        return super().__getitem__(name)

    def __contains__(self, name: Any) -> bool:
        is_present = super().__contains__(name)
        if not is_present:
            self._read.add(name)
        return is_present

    def __iter__(self) -> Iterator[str]:
        """Also makes `dict(fields)` and `**fields` go through `__getitem__`."""
        return super().__iter__()

    def items(self) -> Any:
        """Return the items, which all count as read."""
        self._read.update(self)
        return super().items()

    def values(self) -> Any:
        """Return the values, which all count as read."""
        self._read.update(self)
        return super().values()

    def __setattr__(self, name: str, value: Any) -> None:
        self[name] = value

    def __float__(self) -> float:
        return float(self._record)

    def __repr__(self) -> str:
        return repr(self._record)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return RecordFields, (dict(self), self._record, self._read)

    def copy(self, **changes: Any) -> RecordFields:
        """Return a copy with these changes, as `dspy.Example.copy` does."""
        return RecordFields({**self, **changes}, self._record.copy(**changes), self._read)


class ExampleFields(CaseTolerantDict):
    """The fields for a real `dspy.Example`, which stores their `copy`, and so finds them in any letter case."""

    __slots__ = ()

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or other_case(name, self) is not None

    def copy(self) -> ExampleFields:
        """Return a copy of the same class."""
        return ExampleFields(self)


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
    return Fields(value) if isinstance(value, Mapping) and not isinstance(value, Fields | View) else value
