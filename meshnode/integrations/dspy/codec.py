"""Converts DSPy values to and from plain data. Uses an allowlist, so network data never triggers an import.

Plain values (None, bool, number, str, bytes, list, tuple, set, dict, dates and so on) are unchanged. Everything else
becomes a dict with the reserved key `TAG`:

    {TAG: "example", "fields": {…}, "inputs": [names] | None}
    {TAG: "prediction", "fields": {…}, "completions": {name: [values]} | None, "predictor": its name | None}
    {TAG: "model", "class": name, "fields": {…}}    a pydantic model from DSPy or the program's signatures
    {TAG: "enum", "class": name, "member": name}
    {TAG: "object", "class": name, "held": …}       see `meshnode.core.user_types` and `exact_types`
    {TAG: "tool", "name": name}                     one of the program's tools, which the receiver also has
    {TAG: "absent", "type": name, "where": path}    an unserializable value in a reply; becomes a `StandIn`
    {TAG: "dict", "items": [[key, value], …]}       a dict that itself contains the key TAG
    {TAG: "packed", "bytes": base64}                a non-JSON value inside JSON (`meshnode.core.serialization`)

Models are rebuilt without running validators. They already ran at the sender, and some (dspy.Image) read files or fetch
URLs.
"""

from __future__ import annotations

import base64
import enum
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, TypeAlias, get_args, get_type_hints

import dspy
from pydantic import BaseModel

from meshnode.core import user_types
from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import StandIn
from meshnode.errors import InvalidInput
from meshnode.evaluation.forward_rows import TAG as TAG
from meshnode.integrations.dspy import exact_types

MAX_DEPTH = 60

_JSON = (str, int, float, bool, type(None))
_NEVER = frozenset({"Tool"})  # not serializable, because it holds a function
TOOL = "tool "  # key prefix for tools; the space prevents clashes with class names

#: The allowed classes and the program's tools, by wire name.
Classes: TypeAlias = Mapping[str, Any]
#: a predictor's name -> its signature, and the reverse by equality
Signatures: TypeAlias = Callable[[Any], Any]


class NotSerializable(Exception):
    """A value is not serializable, so the call must run locally. placed: the message includes the value's path."""

    def __init__(self, what: str, *, placed: bool = False) -> None:
        super().__init__(what)
        self.placed = placed


def known_classes(annotations: Iterable[Any]) -> dict[str, type]:
    """Return DSPy's types plus every model and enum reachable from these annotations."""
    return {**_own_classes(), **_reachable(tuple(annotations))}


def _reachable(annotations: tuple[Any, ...]) -> dict[str, type]:
    found: dict[str, type] = {}
    todo: list[Any] = list(annotations)
    seen: set[int] = set()
    while todo:
        kind = todo.pop()
        if id(kind) in seen:
            continue
        seen.add(id(kind))
        todo += get_args(kind)
        if not isinstance(kind, type) or kind.__name__ in _NEVER:
            continue
        if issubclass(kind, BaseModel):
            found[_name(kind)] = kind
            todo += _field_types(kind)
        elif issubclass(kind, enum.Enum):
            found[_name(kind)] = kind
    return found


def encode(
    value: Any, classes: Classes, predictor_of: Signatures | None = None, *, json: bool = False, name: str = ""
) -> Any:
    """Encode a value as plain data. `predictor_of` maps a signature to its predictor; `name` is for errors.

    Raises NotSerializable with the type and path of an unserializable value.
    """
    return _Encoder(classes, predictor_of, json, name, None).encode(value, 0)


def encode_lossy(value: Any, classes: Classes, predictor_of: Signatures | None, name: str, absent: list[str]) -> Any:
    """Encode a value, replacing unserializable parts with markers and listing them in `absent`."""
    return _Encoder(classes, predictor_of, False, name, absent).encode(value, 0)


def encode_for_metric(value: Any, name: str = "") -> Any:
    """Like `encode_lossy` without known classes, but the objects in a set keep their types too."""
    return _SetEncoder({}, None, False, name, []).encode(value, 0)


def decode(value: Any, classes: Classes, signature_of: Signatures | None = None, *, strict: bool = True) -> Any:
    """Reverse `encode`. Raises InvalidInput for malformed data.

    strict: also raise for an unknown type, instead of returning a `StandIn`.
    """
    return _Decoder(classes, signature_of, strict).decode(value, 0)


class _Encoder:
    def __init__(
        self, classes: Classes, predictor_of: Signatures | None, json: bool, name: str, absent: list[str] | None
    ) -> None:
        self._classes = classes
        self._predictor_of = predictor_of
        self._json = json
        self._path = [name] if name else []
        self._absent = absent

    def encode(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if kind in _JSON:
            return value
        try:
            return self._encode(value, kind, depth)
        except NotSerializable as error:
            if error.placed:
                raise
            where = "".join(self._path).lstrip(".")
            if self._absent is None:
                raise NotSerializable(f"{error} ({where})" if where else str(error), placed=True) from None
            self._absent.append(f"{error} ({where})")
            return {TAG: "absent", "type": kind.__qualname__, "where": where}

    def _encode(self, value: Any, kind: type, depth: int) -> Any:
        if depth > MAX_DEPTH:
            raise NotSerializable(f"a value nested deeper than {MAX_DEPTH}")
        if kind is dict:
            return self._dict(value, depth)
        if kind is list:
            return [self._item(index, item, depth) for index, item in enumerate(value)]
        if kind is dspy.Prediction:
            return self._prediction(value, depth)
        if kind is dspy.Example:
            return {TAG: "example", "fields": self._dict(fields_of(value), depth), "inputs": inputs_of(value)}
        if kind is dspy.Tool:
            if (own := self._classes.get(TOOL + value.name)) is None or not _is_same_tool(own, value):
                raise NotSerializable(f"the tool {value.name!r}")
            return {TAG: "tool", "name": value.name}
        name = _name(kind)
        if self._classes.get(name) is kind:
            if isinstance(value, BaseModel):
                fields = {**value.__dict__, **(value.__pydantic_extra__ or {})}
                return {TAG: "model", "class": name, "fields": self._dict(fields, depth)}
            if isinstance(value, enum.Enum):
                return {TAG: "enum", "class": name, "member": value.name}
        if kind is tuple and not self._json:
            return tuple(self._item(index, item, depth) for index, item in enumerate(value))
        return self._object(value, kind, depth)

    def _object(self, value: Any, kind: type, depth: int) -> Any:
        taken = exact_types.take(value) or user_types.take(value)
        if taken is None:
            return self._plain(value)
        # Arguments must be reconstructible on the node; replies are decoded on a best-effort basis.
        if self._absent is None and user_types.is_data(kind) and user_types.find(taken[0]) is not kind:
            raise NotSerializable(f"a {kind.__qualname__}, which neither the program's signatures nor its modules have")
        return {TAG: "object", "class": taken[0], "held": self.encode(taken[1], depth + 1)}

    def _plain(self, value: Any) -> Any:
        """Defer to `meshnode.core.serialization`, provided that it preserves the type."""
        try:
            packed = pack(value)
            if type(unpack(packed)) is not type(value):
                raise NotSerializable(f"a {type(value).__name__}")
        except InvalidInput:
            raise NotSerializable(f"a {type(value).__name__}") from None
        return {TAG: "packed", "bytes": base64.b64encode(packed).decode()} if self._json else value

    def _item(self, key: Any, item: Any, depth: int) -> Any:
        if type(item) in _JSON:
            return item
        self._path.append(f".{key}" if type(key) is str and key.isidentifier() else f"[{key!r}]")
        encoded = self.encode(item, depth + 1)
        self._path.pop()
        return encoded

    def _dict(self, value: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
        if TAG in value or not all(type(key) is str for key in value):
            items = [[self.encode(k, depth + 2), self._item(k, v, depth + 2)] for k, v in value.items()]
            return {TAG: "dict", "items": items}
        return {key: self._item(key, item, depth) for key, item in value.items()}

    def _prediction(self, value: Any, depth: int) -> dict[str, Any]:
        completions = value.completions
        predictor = None
        if completions is not None and completions.signature is not None and self._predictor_of is not None:
            predictor = self._predictor_of(completions.signature)
        return {
            TAG: "prediction",
            "fields": self._dict(fields_of(value), depth),
            "completions": None if completions is None else self._dict(dict(completions.items()), depth),
            "predictor": predictor,
        }


class _SetEncoder(_Encoder):
    def _object(self, value: Any, kind: type, depth: int) -> Any:
        if kind in (set, frozenset) and any(user_types.is_data(type(item)) for item in value):
            return {TAG: "object", "class": kind.__name__, "held": self.encode(list(value), depth + 1)}
        return super()._object(value, kind, depth)


class _Decoder:
    def __init__(self, classes: Classes, signature_of: Signatures | None, strict: bool) -> None:
        self._classes = classes
        self._signature_of = signature_of
        self._strict = strict

    def decode(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if depth > 2 * MAX_DEPTH:
            raise InvalidInput(f"a value is nested deeper than {2 * MAX_DEPTH}")
        if kind is list:
            return [self.decode(item, depth + 1) for item in value]
        if kind is tuple:
            return tuple(self.decode(item, depth + 1) for item in value)
        if kind is not dict:
            return value
        if TAG not in value:
            return {key: self.decode(item, depth + 1) for key, item in value.items()}

        def part(name: str) -> Any:
            if name not in value:
                raise InvalidInput(f"a serialized value lacks the field {name!r}")
            return self.decode(value[name], depth + 1)

        return self._tagged(value, part)

    def _tagged(self, value: dict[Any, Any], part: Callable[[str], Any]) -> Any:
        match value[TAG]:
            case "packed" if isinstance(value.get("bytes"), str):
                try:
                    return unpack(base64.b64decode(value["bytes"], validate=True))
                except ValueError as error:
                    raise InvalidInput(f"not base64 ({error})") from None
            case "dict":
                try:
                    return dict(part("items"))
                except (TypeError, ValueError) as error:
                    raise InvalidInput(f"a dict's items must be pairs ({error})") from None
            case "example":
                example = dspy.Example(_fields(part("fields")))
                inputs = part("inputs")
                return example if inputs is None else example.with_inputs(*map(str, inputs))
            case "prediction":
                return _prediction(_fields(part("fields")), part("completions"), part("predictor"), self._signature_of)
            case "model":
                return user_types.make_object(self._class(part("class"), BaseModel), _fields(part("fields")))
            case "enum":
                try:
                    return self._class(part("class"), enum.Enum)[str(part("member"))]
                except KeyError as error:
                    raise InvalidInput(f"the enum has no member {error}") from None
            case "object":
                return self._object(str(part("class")), part("held"))
            case "tool":
                tool = self._classes.get(f"{TOOL}{part('name')}")
                if tool is None:
                    raise InvalidInput(f"this program has no tool {str(part('name'))[:80]!r}")
                return tool
            case "absent" if not self._strict:
                return StandIn(str(part("type")), str(part("where")))
        raise InvalidInput(f"a serialized value has the unknown type tag {str(value[TAG])[:40]!r}")

    def _object(self, name: str, contents: Any) -> Any:
        result = exact_types.make(name, contents)
        if result is None:
            likely = self._classes.get(name) or self._classes.get(name.rpartition(":")[2])
            result = user_types.make(name, contents, likely)
            if type(result) is StandIn and self._strict:
                raise InvalidInput(f"{name[:80]!r} is not a known type")
        return result

    def _class(self, name: Any, base: type) -> Any:
        found = self._classes.get(name) if isinstance(name, str) else None
        if not isinstance(found, type) or not issubclass(found, base):
            raise InvalidInput(f"{str(name)[:80]!r} is not a type of this program's signatures")
        return found


def _prediction(fields: dict[str, Any], completions: Any, predictor: Any, signature_of: Signatures | None) -> Any:
    if completions is None:
        return dspy.Prediction(fields)
    lists = list(_fields(completions).values())
    if not all(type(item) is list and item and len(item) == len(lists[0]) for item in lists):
        raise InvalidInput("completions must be non-empty lists of equal length")
    signature = None if predictor is None or signature_of is None else signature_of(predictor)
    prediction = dspy.Prediction.from_completions(completions, signature=signature)
    for name in prediction.keys(include_dspy=True):  # set from the first completion; the program may have changed them
        del prediction[name]
    for name, value in fields.items():
        prediction[name] = value
    return prediction


def _fields(value: Any) -> dict[str, Any]:
    if type(value) is not dict or not all(type(key) is str for key in value):
        raise InvalidInput("fields must be an object keyed by name")
    return value


def fields_of(example: Any) -> dict[str, Any]:
    """All fields of a `dspy.Example` or `dspy.Prediction`."""
    return dict(example.items(include_dspy=True))


def inputs_of(example: Any) -> list[str] | None:
    """Return the declared inputs of a `dspy.Example`."""
    try:
        return sorted(example.inputs().keys(include_dspy=True))
    except ValueError:  # no inputs were declared
        return None


def _is_same_tool(one: Any, other: Any) -> bool:
    """Compare tools by their code, so that copies match and same-named functions do not."""
    codes = [getattr(tool.func, "__code__", tool.func) for tool in (one, other)]
    return bool(codes[0] == codes[1])


def _name(kind: type) -> str:
    """Return a class's wire name. It omits the module, because an app's file is loaded under several names."""
    return kind.__qualname__


def _own_types() -> list[type]:
    """Return DSPy's value types: subclasses of `dspy.Type` and the pydantic models in its package."""
    found: list[type] = []
    todo: list[type] = [dspy.Type]
    while todo:
        kind = todo.pop()
        if kind.__module__.startswith("dspy."):
            found.append(kind)
            todo += kind.__subclasses__()
    values = dspy.Type.__module__.rpartition(".")[0]
    return [*found, *(kind for kind in BaseModel.__subclasses__() if kind.__module__.startswith(values))]


@lru_cache(maxsize=1)
def _own_classes() -> dict[str, type]:
    return _reachable(tuple(_own_types()))


def _field_types(kind: type[BaseModel]) -> list[Any]:
    try:
        return list(get_type_hints(kind).values())
    except NameError, TypeError:  # unresolvable annotation
        return [field.annotation for field in kind.model_fields.values()]
