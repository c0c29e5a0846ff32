"""Validates a program's state.

A misspelled or wrongly nested state would otherwise be ignored, and the unmodified program would be scored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.json_text import from_json, to_json
from meshnode.core.text.suggestions import closest_match
from meshnode.errors import AppError, InvalidInput
from meshnode.state.variable_declarations import Variable, declared_as

_RESERVED_KEYS = ("variables", "instructions", "demos")
#: The key of the mesh model that gets the program's chat requests. Programs may use "model" for their own purposes.
MODEL = "mesh_model"


def split_model(state: bytes | None) -> tuple[bytes | None, str]:
    """Return the part of a state that its program sees, and the model that it names or "". Raises InvalidInput."""
    if state is None or MODEL.encode() not in state:
        return state, ""
    try:
        values: dict[str, Any] = from_json(state, dict[str, Any])
    except UNDECODABLE:  # reported when the state is applied
        return state, ""
    if MODEL not in values:
        return state, ""
    model = values.pop(MODEL)
    if not isinstance(model, str) or not model:
        raise InvalidInput(f"the state's {MODEL} must be the name of a mesh model")
    return to_json(values) if values else None, model


def variables_of(state: Mapping[str, Any], declared: Mapping[str, Variable[Any]]) -> dict[str, Any]:
    """Return the variables that a state sets, validated against their declarations.

    Raises AppError for a malformed state and InvalidInput for an invalid value.
    """
    variables = state.get("variables", {})
    if not isinstance(variables, Mapping):
        raise AppError(f"its state's variables are a {type(variables).__name__}, not an object")
    for name in variables:
        if name not in declared and (near := closest_match(str(name), declared, cutoff=0.7)):
            raise AppError(f"its state sets {name!r}, which is not a variable; did you mean {near!r}?")
    return {name: declared[name].check(value) if name in declared else value for name, value in variables.items()}


def check_values(state: bytes, described: Iterable[Mapping[str, Any]]) -> None:
    """Validate a state's variables before a run starts. Raises InvalidInput.

    described: the result of `Variables.describe`. Other keys are checked when the program is built.
    """
    if not isinstance(state, bytes | bytearray | memoryview):
        raise InvalidInput(f"the state is a {type(state).__name__}; give its JSON as bytes: json.dumps(…).encode()")
    try:
        values: dict[str, Any] = from_json(state, dict[str, Any])
    except UNDECODABLE as error:
        raise InvalidInput(f"the state is not a JSON object ({error})") from None
    variables = values.get("variables")
    if isinstance(variables, Mapping):
        for one in described:
            if one["name"] in variables:
                declared_as(one).check(variables[one["name"]])


def check_keys(state: Mapping[str, Any], declared: Mapping[str, Variable[Any]]) -> None:
    """Raise AppError for misspelled or misplaced reserved keys. Other keys are up to the program."""
    if {"state", "score"} <= state.keys():
        raise AppError("this is the output of `meshnode optimize --json`; pass the value under 'state'")
    for key in state:
        if key in _RESERVED_KEYS:
            continue
        if key in declared:
            raise AppError(f"its state has {key!r} at the top; it belongs under 'variables'")
        near = closest_match(key.strip().lower(), _RESERVED_KEYS, cutoff=0.85)
        # A program may have its own key "instruction", but a near miss of "variables" is a typo.
        if near and (near == "variables" or key.strip().lower() == near):
            raise AppError(f"its state has {key!r}; did you mean {near!r}?")
