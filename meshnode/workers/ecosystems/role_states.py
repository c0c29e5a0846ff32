"""The optimizable state of an ecosystem, keyed by role name.

    {"processor": {"instructions": "Be brief."}, "variables": {"warmth": 0.3}}

Top-level "variables" apply to all roles; a role's own variables override them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

from meshnode.errors import InvalidInput
from meshnode.programs.roles import Group, Role

State: TypeAlias = Mapping[str, Any]
VARIABLES = "variables"


def read_state(state: bytes | None, group: Group) -> State:
    """Parse an ecosystem's state. Raises InvalidInput if it is malformed or names an unknown role."""
    if state is None:
        return {}
    try:
        values = json.loads(state)
    except ValueError as error:
        raise InvalidInput(f"ecosystem {group.name!r}: its state is not JSON ({error})") from None
    names = [role.name for role in group.roles]
    if not isinstance(values, dict) or not all(isinstance(value, dict) for value in values.values()):
        raise InvalidInput(f"ecosystem {group.name!r}: its state must map role names to objects")
    if unknown := values.keys() - {VARIABLES, *names}:
        raise InvalidInput(
            f"ecosystem {group.name!r}: its state has unknown roles: {', '.join(sorted(unknown))}; "
            f"valid keys: {', '.join(names)}, and {VARIABLES!r} for all roles"
        )
    return values


def state_of(state: State, role: Role) -> State:
    """Return one role's part of the state; empty means that the role keeps its builder's defaults."""
    own = dict(state.get(role.name, {}))
    if variables := {**state.get(VARIABLES, {}), **own.get(VARIABLES, {})}:
        own[VARIABLES] = variables
    return own


def leaf_states(state: State, group: Group) -> Iterator[tuple[str, Role, State]]:
    """Yield the path and the state of each role, descending into nested ecosystems."""
    for role in group.roles:
        if role.group is None:
            yield f"{group.name}.{role.name}", role, state_of(state, role)
        else:
            yield from leaf_states(state_of(state, role), role.group)
