"""Carries what an example loses when it becomes plain fields: its objects, and which fields are inputs.

The plain fields are what runs store, hash and show. An `Original` is sent beside them.
"""

from __future__ import annotations

import contextlib
import inspect
import re
import sys
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import dspy

from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import is_data
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy import exact_types
from meshnode.integrations.dspy.codec import Classes, decode, encode_for_metric, fields_of, inputs_of, known_classes
from meshnode.programs.isolation.program_copies import is_user_module

_BASE64 = re.compile(rb"[A-Za-z0-9+/]{256,}")


class Original(NamedTuple):
    """An example as its user gave it.

    values: those that differ from the plain fields. inputs: the declared inputs of a `dspy.Example`, or None.
    exact: the fields that a `dspy.Example` has given their types, so that no signature changes them.
    """

    values: dict[str, Any]
    inputs: list[str] | None
    exact: list[str]

    def packed(self, fields: Mapping[str, Any]) -> bytes:
        """Serialize it. Long base64 strings become references to those of the plain fields."""
        values = {name: encode_for_metric(value, name) for name, value in self.values.items()}
        data = pack([values, self.inputs, self.exact])
        pieces: list[bytes | int] = []
        if values:
            for number, encoded in enumerate(_encoded_data(fields)):
                if encoded in data:
                    before, _, data = data.partition(encoded)
                    pieces += [before, number]
        return pack([*pieces, data])


def original_of(example: Any, fields: Mapping[str, Any]) -> bytes | None:
    """Return the packed `Original` of an example with these plain fields, or None if they say it all."""
    is_example = isinstance(example, dspy.Example)
    given = fields_of(example) if is_example else fields
    values = {name: value for name, value in given.items() if has_objects(value)}
    if is_example:
        values |= {name: value for name, value in given.items() if exact_types.take(value)}
        return Original(values, inputs_of(example), list(given)).packed(fields)
    return Original(values, None, []).packed(fields) if values else None


def unpack_original(packed: bytes | None, fields: Mapping[str, Any], classes: Classes) -> Original:
    """Reverse `Original.packed`. A value whose class is unknown here is left to its plain field."""
    if packed is None:
        return Original({}, None, [])
    pieces = unpack(packed)
    known = _encoded_data(fields) if len(pieces) > 1 else []
    encoded, inputs, exact = unpack(b"".join(known[one] if isinstance(one, int) else one for one in pieces))
    values = {}
    for name, value in encoded.items():
        with contextlib.suppress(InvalidInput):
            values[name] = decode(value, classes)
    return Original(values, inputs, [name for name in exact if name in values or name not in encoded])


def classes_known_to(functions: Iterable[Any]) -> dict[str, type]:
    """Return DSPy's types, and the data classes of these functions' modules and of the modules that those import."""
    modules = [sys.modules.get(getattr(one, "__module__", "")) for one in functions]
    own = [value for module in modules if module is not None for value in list(vars(module).values())]
    imported = [value for module in own if inspect.ismodule(module) for value in list(vars(module).values())]
    found: dict[str, type] = {}
    for values in (imported, own):  # the function's own module decides between classes of one name
        kinds = [one for one in values if issubclass(type(one), type) and is_data(one)]
        found |= known_classes(kinds) | {kind.__qualname__: kind for kind in kinds if kind is not dspy.Tool}
    return _ScriptClasses(found)


class _ScriptClasses(dict[str, type]):
    """Also finds a data class as `module:qualname`, in any module of the user's that is already imported."""

    def get(self, name: str, default: Any = None) -> Any:
        module, _, path = name.rpartition(":")
        if module not in sys.modules or not is_user_module(module):
            return super().get(name, default)
        found: Any = sys.modules[module]
        for part in path.split("."):
            found = getattr(found, part, None)
        return found if isinstance(found, type) and is_data(found) else default


def has_objects(value: Any, depth: int = 16) -> bool:
    """Return whether a value holds a model, a dataclass, an enum member or an example."""
    if type(value) in (dict, list, tuple, set, frozenset):
        items = [*value, *value.values()] if type(value) is dict else value
        return depth > 0 and any(has_objects(item, depth - 1) for item in items)
    return is_data(type(value)) or isinstance(value, dspy.Example)


def _encoded_data(value: Any) -> list[bytes]:
    if isinstance(value, Mapping | list):
        items = value.values() if isinstance(value, Mapping) else value
        return [found for item in items for found in _encoded_data(item)]
    return _BASE64.findall(value.encode(errors="replace")) if isinstance(value, str) else []
