"""Serializes the signatures of predictors created at run time, which appear only in a program's trace.

    {"instructions": "…", "fields": [[name, "input" | "output", type, prefix, description], …]}

A type is either the name of a built-in, or a list of a generic's name and its type arguments:

    "int"   ["list", "str"]   ["dict", "str", ["Union", "int", "None"]]   ["Literal", ["yes", "no"]]   ["class", "Fact"]
"""

from __future__ import annotations

import types
from collections.abc import Callable, Mapping
from typing import Any, Literal, Union, get_args, get_origin

import dspy

from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.codec import Classes, NotSerializable

_TYPES: dict[str, Any] = {kind.__name__: kind for kind in (str, int, float, bool, list, dict, tuple, set, bytes)}
_TYPES |= {"Any": Any, "None": type(None)}
_GENERIC: dict[str, Any] = {"list": list, "dict": dict, "tuple": tuple, "set": set, "Union": Union}
_NO_CLASSES: Classes = {}
_KINDS: Mapping[str, Callable[[], Any]] = {"input": dspy.InputField, "output": dspy.OutputField}
MAX_FIELDS = 200
MAX_DEPTH = 10


def signature_as_data(signature: Any, classes: Classes = _NO_CLASSES) -> dict[str, Any]:
    """Serialize a signature. Raises NotSerializable if a field's type is neither built in nor in `classes`."""
    return _as_data(signature, lambda kind: _type_as_data(kind, classes))


def signature_as_data_lossy(signature: Any, classes: Classes) -> dict[str, Any]:
    """Serialize a signature, replacing unsupported types with Any."""

    def described(kind: Any) -> Any:
        try:
            return _type_as_data(kind, classes)
        except NotSerializable:
            return "Any"

    return _as_data(signature, described)


def _as_data(signature: Any, described: Callable[[Any], Any]) -> dict[str, Any]:
    fields = []
    for kind, infos in (("input", signature.input_fields), ("output", signature.output_fields)):
        for name, info in infos.items():
            extra = info.json_schema_extra
            fields.append([name, kind, described(info.annotation), str(extra["prefix"]), str(extra["desc"])])
    return {"instructions": str(signature.instructions), "fields": fields}


def signature_from_data(data: Any, classes: Classes = _NO_CLASSES) -> Any:
    """Deserialize a signature. Raises InvalidInput for malformed data."""
    if type(data) is not dict or data.keys() != {"instructions", "fields"} or type(data["fields"]) is not list:
        raise InvalidInput("a signature must consist of instructions and fields")
    if len(data["fields"]) > MAX_FIELDS or type(data["instructions"]) is not str:
        raise InvalidInput(f"a signature must have string instructions and at most {MAX_FIELDS} fields")
    fields, texts = {}, {}
    for field in data["fields"]:
        if type(field) is not list or len(field) != 5 or not all(type(field[index]) is str for index in (0, 1, 3, 4)):
            raise InvalidInput("a field must be [name, kind, type, prefix, description]")
        name, kind, annotation, prefix, description = field
        if not name.isidentifier() or name.startswith("_") or kind not in _KINDS:
            raise InvalidInput(f"invalid field: {field[:3]}")
        fields[name] = (_type_from_data(annotation, classes, 0), _KINDS[kind]())
        texts[name] = {"prefix": prefix, "description": description}
    signature = dspy.Signature(fields, data["instructions"])
    return signature.load_state(
        {"instructions": data["instructions"], "fields": [texts[name] for name in signature.fields]}
    )


def _type_as_data(kind: Any, classes: Classes) -> Any:
    plain = next((plain for plain, known in _TYPES.items() if known is kind), None)
    if plain is not None:
        return plain
    origin, args = get_origin(kind), get_args(kind)
    if origin is Literal:
        return ["Literal", list(args)]
    name = "Union" if origin is types.UnionType else next((n for n, known in _GENERIC.items() if known is origin), None)
    if name is not None and Ellipsis not in args:
        return [name, *(_type_as_data(arg, classes) for arg in args)]
    own = getattr(kind, "__qualname__", "")
    if own and classes.get(own) is kind:
        return ["class", own]
    raise NotSerializable(f"the trace of a predictor created at run time, with type {kind},")


def _type_from_data(data: Any, classes: Classes, depth: int) -> Any:
    if type(data) is str and data in _TYPES:
        return _TYPES[data]
    if type(data) is list and len(data) > 1 and type(data[0]) is str and depth < MAX_DEPTH:
        name, *args = data
        if name == "Literal" and type(args[0]) is list and all(type(arg) in (str, int, bool) for arg in args[0]):
            return Literal[tuple(args[0])]
        if name == "class" and isinstance(found := classes.get(str(args[0])), type):
            return found
        if name in _GENERIC:
            return _GENERIC[name][tuple(_type_from_data(arg, classes, depth + 1) for arg in args)]
    raise InvalidInput(f"invalid field type: {str(data)[:80]}")
