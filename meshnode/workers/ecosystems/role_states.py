"""The state of an ecosystem, by which an optimiser improves it: that of each role, under its name.

    {"processor": {"instructions": "Be brief."}, "variables": {"warmth": 0.3}}

What stands under "variables" holds for all roles; a role's own stand over them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, TypeAlias

from meshnode.errors import InvalidInput
from meshnode.programs.roles import Group, Role

State: TypeAlias = Mapping[str, Any]
VARIABLES = "variables"


def read_state(state: bytes | None, group: Group) -> State:
    """The state as values. Raises InvalidInput naming what is no role."""
    if state is None:
        return {}
    try:
        values = json.loads(state)
    except ValueError as error:
        raise InvalidInput(f"ecosystem {group.name!r}: its state is not JSON ({error})") from None
    names = [role.name for role in group.roles]
    if not isinstance(values, dict) or not all(isinstance(value, dict) for value in values.values()):
        raise InvalidInput(f"ecosystem {group.name!r}: its state is an object that holds one for each role")
    if unknown := values.keys() - {VARIABLES, *names}:
        raise InvalidInput(
            f"ecosystem {group.name!r}: its state holds {', '.join(sorted(unknown))}, which is no role; "
            f"there is: {', '.join(names)}, and {VARIABLES!r} for all of them"
        )
    return values


def state_of(state: State, role: Role) -> State:
    """What one role is given of it; empty: it runs as it was built."""
    own = dict(state.get(role.name, {}))
    if variables := {**state.get(VARIABLES, {}), **own.get(VARIABLES, {})}:
        own[VARIABLES] = variables
    return own
