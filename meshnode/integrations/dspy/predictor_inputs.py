"""Gives a predictor's inputs the types of its signature, however `forward` has named or passed them."""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Callable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

import dspy

from meshnode.core.run_warnings import warn
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.typed_values import converted, has_class, is_text
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.programs.tasks.value_views import without_views

SETTING = "_mesh_caller_values"  # the DSPy setting that holds `CallerValues`; the "_" prefix keeps it local

_NO_READING = "a node reads no file and fetches no URL, so give a data URL"
#: The types whose JSON is of no use to a model, each with the remedy for a value that does not fit.
_REMEDIES = {
    dspy.Image: f"{_NO_READING} (data:image/png;base64,…), a link for the vendor, or dspy.Image.from_path(…)",
    dspy.Audio: f"{_NO_READING} (data:audio/wav;base64,…), or dspy.Audio.from_path(…)",
    dspy.File: f"{_NO_READING} (data:application/pdf;base64,…), or dspy.File.from_path(…)",
    dspy.History: 'give {"messages": [{FIELD: VALUE, …}, …]}',
}
_TOOL_REMEDY = "a function cannot be sent, so keep each dspy.Tool in an attribute of the program, and give its name"


class CallerValues(NamedTuple):
    """The inputs of a run that came without types, by column, and the tools that they may name.

    passed_as: receives the annotation of the predictor's field to which each was passed.
    """

    values: Mapping[str, Any]
    tools: Sequence[Any]
    passed_as: dict[str, Any]


def typed_input(name: str, value: Any, annotation: Any, tools: Sequence[Any]) -> Any:
    """Convert a caller's value. If it does not fit, warn as DSPy does, or raise InvalidInput if it would be useless."""
    try:
        return converted(value, annotation, tools)
    except ValueError as error:
        for kind, remedy in _REMEDIES.items():
            if has_class(annotation, kind):
                problem = f"the input {name!r} needs a dspy.{kind.__name__} ({_reason(error)})"
                raise InvalidInput(f"{problem}; {remedy}") from None
        warn(invalid_value_warning(name, annotation, error))
        return value


def invalid_value_warning(name: str, annotation: Any, error: ValueError) -> str:
    """Return the warning that a field's value does not fit its type."""
    return f"a value of {name!r} is {not_valid(annotation, error)}, so it was left unchanged; correct the data"


def not_valid(annotation: Any, error: ValueError) -> str:
    """Describe why a value does not fit its type."""
    return f"not a valid {_type_name(annotation)} ({_reason(error)})"


def _type_name(annotation: Any) -> str:
    """Return an annotation without its modules, and without its choices, which the error lists."""
    origin = get_origin(annotation)
    if origin is Literal:
        return "choice"
    if annotation is NoneType:
        return "None"
    if annotation is Ellipsis:
        return "..."
    names = [_type_name(one) for one in get_args(annotation)]
    if origin is Annotated:
        return names[0]
    if origin in (Union, UnionType):
        return " | ".join(names)
    name = str(getattr(origin or annotation, "__name__", annotation))
    return f"{name}[{', '.join(names)}]" if names else name


def _reason(error: ValueError) -> str:
    first_sentence = str(error).removeprefix("Value error, ").partition(". ")[0]
    return textwrap.shorten(first_sentence[:1000], 120, placeholder=" …")


def with_media(fields: Mapping[str, Any], signature: Any) -> dict[str, Any]:
    """Convert the media and the histories among the fields of a call, a demo or a turn, as far as they fit."""
    typed = dict(fields)
    for name, field in signature.input_fields.items():
        if name in typed and has_class(field.annotation, *_REMEDIES):
            with contextlib.suppress(ValueError):
                typed[name] = converted(typed[name], field.annotation)
            if isinstance(history := typed[name], dspy.History):
                turns = [with_media(turn, signature) for turn in history.messages]
                typed[name] = history.model_copy(update={"messages": turns})
    return typed


def convert_predictor_inputs() -> None:
    """Wrap the calls of all predictors, once. Outside the run of an example, they only replace views by objects."""
    hooks.install(table.TYPED_INPUTS)


def _typed_call(original: Callable[..., Any], predictor: Any, /, *args: Any, **inputs: Any) -> Any:
    return original(predictor, *args, **_typed_inputs(predictor.signature, inputs))


def _typed_inputs(signature: Any, inputs: dict[str, Any]) -> dict[str, Any]:
    inputs = dict(without_views(inputs))
    caller: CallerValues | None = dspy.settings.get(SETTING)
    if caller is None:
        return inputs
    for name, field in signature.input_fields.items():
        columns = [column for column, value in caller.values.items() if name in inputs and inputs[name] is value]
        if columns and not is_text(field.annotation):
            caller.passed_as[columns[0]] = field.annotation
            inputs[name] = typed_input(name, inputs[name], field.annotation, caller.tools)
            if has_class(field.annotation, dspy.Tool):
                _require_tools(name, inputs[name], signature)
    return with_media(inputs, signature)


def _require_tools(name: str, value: Any, signature: Any) -> None:
    """Raise InvalidInput for mere descriptions of tools, if DSPy needs the tools themselves for native calls."""
    tools = value if isinstance(value, list) else [value]
    is_calling = any(has_class(field.annotation, dspy.ToolCalls) for field in signature.output_fields.values())
    is_native = getattr(dspy.settings.adapter, "use_native_function_calling", True)
    if is_calling and is_native and any(isinstance(tool, str | dict) for tool in tools):
        raise InvalidInput(f"the input {name!r} has a tool that the program lacks; {_TOOL_REMEDY}")
