"""Whether a program's state is one: what nobody would read is refused, not left out.

A state that is misspelt, or wrapped in something, would run the program as it was, with the score of that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.json_text import from_json
from meshnode.core.text.suggestions import closest_match
from meshnode.errors import AppError, InvalidInput
from meshnode.state.variable_declarations import Variable, declared_as

#: How a node of any release refuses a state for a program that has no place for one.
TAKES_NONE = "it was sent a state but takes none"
_OURS = ("variables", "instructions", "demos")


def variables_of(state: Mapping[str, Any], declared: Mapping[str, Variable[Any]]) -> dict[str, Any]:
    """The variables that a state sets, checked by the rules of those that the app declares.

    Raises AppError for a state that is none, InvalidInput for a value that breaks a variable's rule.
    """
    variables = state.get("variables", {})
    if not isinstance(variables, Mapping):
        raise AppError(f"its state's variables are a {type(variables).__name__}, not an object")
    for name in variables:
        if name not in declared and (near := closest_match(str(name), declared, cutoff=0.7)):
            raise AppError(f"its state sets {name!r}, which is no variable; did you mean {near!r}?")
    return {name: declared[name].check(value) if name in declared else value for name, value in variables.items()}


def check_values(state: bytes, described: Iterable[Mapping[str, Any]]) -> None:
    """Before a run begins: refuse a state whose variables break a rule of the mesh's. Raises InvalidInput.

    described: as `Variables.describe` does. What else is wrong with it only who builds the program can tell.
    """
    if not isinstance(state, bytes | bytearray | memoryview):
        raise InvalidInput(f"the state is a {type(state).__name__}; give its JSON as bytes: json.dumps(…).encode()")
    try:
        values: dict[str, Any] = from_json(state, dict[str, Any])
    except UNDECODABLE as error:
        raise InvalidInput(f"the state is no JSON object ({error})") from None
    variables = values.get("variables")
    if isinstance(variables, Mapping):
        for one in described:
            if one["name"] in variables:
                declared_as(one).check(variables[one["name"]])


def check_keys(state: Mapping[str, Any], declared: Mapping[str, Variable[Any]]) -> None:
    """Refuse keys that can only be meant for us and are not as we read them. Raises AppError.

    Other keys mean what the program says.
    """
    if {"state", "score"} <= state.keys():
        raise AppError("this is what `meshnode optimize --json` prints; the state is what stands in it under 'state'")
    for key in state:
        if key in _OURS:
            continue
        if key in declared:
            raise AppError(f"its state has {key!r} at the top; it belongs under 'variables'")
        near = closest_match(key.strip().lower(), _OURS, cutoff=0.85)
        # A program may well have a key "instruction" of its own; what is like "variables" is nobody else's.
        if near and (near == "variables" or key.strip().lower() == near):
            raise AppError(f"its state has {key!r}; did you mean {near!r}?")
