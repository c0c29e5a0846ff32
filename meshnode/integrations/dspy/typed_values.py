"""Converts a value from a file or a request to the type of an annotation. Reads no file, and fetches no URL."""

from __future__ import annotations

import contextlib
import enum
import types
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import dspy
import pydantic

from meshnode.core.text.cell_values import parse_cell
from meshnode.core.text.media import MARKER
from meshnode.core.user_types import StandIn

_PLAIN_MODULES = ("builtins", "typing", "types", "collections.abc")


def classes_in(annotation: Any) -> Iterator[type]:
    """Yield the classes that an annotation names, with those of its models' fields."""
    seen: set[type] = set()
    waiting = [annotation]
    while waiting:
        kind = waiting.pop()
        if get_origin(kind) is Annotated:
            waiting.append(get_args(kind)[0])
        elif get_origin(kind) is not None:
            waiting += () if get_origin(kind) is Literal else get_args(kind)
        elif isinstance(kind, type) and kind not in seen:
            seen.add(kind)
            yield kind
            if issubclass(kind, pydantic.BaseModel):
                waiting += [field.annotation for field in kind.model_fields.values()]


def is_plain(annotation: Any) -> bool:
    """Return whether JSON has the values of an annotation."""
    return all(kind.__module__ in _PLAIN_MODULES for kind in classes_in(annotation))


def is_text(annotation: Any) -> bool:
    """Return whether an annotation takes a string as it is, so that not even a CSV cell needs a conversion."""
    if get_origin(annotation) is Literal:
        return all(isinstance(one, str) for one in get_args(annotation))
    return annotation in (str, Any, str | None)


def has_class(annotation: Any, *kinds: type) -> bool:
    """Return whether an annotation names one of these classes, at any depth."""
    return any(issubclass(kind, kinds) for kind in classes_in(annotation))


def converted(value: Any, annotation: Any, tools: Sequence[Any] = ()) -> Any:
    """Like `validated`, but leave a value as it is if JSON can express the annotation, or the value is None."""
    if value is None or is_text(annotation) or (not isinstance(value, str) and is_plain(annotation)):
        return value
    return validated(value, annotation, tools)


def validated(value: Any, annotation: Any, tools: Sequence[Any] = ()) -> Any:
    """Return a value with the annotation's type. tools: those that it may name. Raises ValueError.

    A value that DSPy has already formatted for a prompt, as in a saved demo, stays as it is.
    """
    if _is_formatted(value) and not has_class(annotation, dspy.History):
        return value
    try:
        return _validated(value, annotation, tools)
    except ValueError as error:
        if not isinstance(value, str):
            raise
        try:
            held = parse_cell(value.strip() or "null")
        except ValueError:
            raise error from None
    return _validated(held, annotation, tools)


def _validated(value: Any, annotation: Any, tools: Sequence[Any]) -> Any:
    try:
        return _adapter(annotation).validate_python(_expanded(value, annotation, tools), strict=False, by_name=True)
    except pydantic.PydanticUserError:  # pydantic does not know the type
        return value
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        place = ".".join(part for part in first["loc"] if isinstance(part, str))
        raise ValueError(f"{place}: {first['msg']}" if place else first["msg"]) from None
    except Exception as error:  # a validator may raise anything
        raise ValueError(str(error)) from None


_cached_adapter = lru_cache(maxsize=256)(pydantic.TypeAdapter)


def _adapter(annotation: Any) -> pydantic.TypeAdapter[Any]:
    try:
        return _cached_adapter(annotation)
    except TypeError:  # not hashable
        return pydantic.TypeAdapter(annotation)


def _expanded(value: Any, annotation: Any, tools: Sequence[Any]) -> Any:
    """Rewrite the short forms that pydantic does not accept, such as the URL of an image."""
    if isinstance(value, StandIn):
        value = value.held
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        return _expanded(value, arguments[0], tools)
    if origin in (Union, types.UnionType):
        if str in arguments and isinstance(value, str) and not value.startswith("data:"):
            return value
        for option in arguments:
            with contextlib.suppress(ValueError):
                if (found := _expanded(value, option, tools)) != value:
                    return _validated(found, option, tools)
    elif arguments and isinstance(value, list | tuple):
        is_fixed = origin is tuple and Ellipsis not in arguments and len(arguments) == len(value)
        return [_expanded(item, arguments[at if is_fixed else 0], tools) for at, item in enumerate(value)]
    elif arguments and isinstance(value, dict):
        return {key: _expanded(item, arguments[-1], tools) for key, item in value.items()}
    elif isinstance(annotation, type):
        return _expanded_object(value, annotation, tools)
    return value


def _expanded_object(value: Any, kind: type[Any], tools: Sequence[Any]) -> Any:
    if issubclass(kind, dspy.Image) and isinstance(value, str | bytes):
        return {"url": value}
    if issubclass(kind, dspy.History) and isinstance(value, list):
        return {"messages": value}
    if issubclass(kind, dspy.Tool) and isinstance(value, str):
        return next((tool for tool in tools if value in (tool.name, str(tool))), value)
    if issubclass(kind, enum.Enum) and isinstance(value, str):
        printed = {f"{kind.__name__}.{name}": member for name, member in kind.__members__.items()}
        return {**printed, **kind.__members__, **{str(member.value): member for member in kind}}.get(value, value)
    if issubclass(kind, pydantic.BaseModel) and isinstance(value, dict):
        fields = {key: field.annotation for name, field in kind.model_fields.items() for key in (name, field.alias)}
        return {name: _expanded(item, fields.get(name), tools) for name, item in value.items()}
    return value


def _is_formatted(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_is_formatted, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str) and MARKER in value
