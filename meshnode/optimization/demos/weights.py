"""Shared variables that weight quality, diversity and cost in demo selection.

    meshnode vars set demos.diversity 600

The initiator reads them linearizably and commits them with the round, so all validators use the same weights even if
the variables change.
"""

from __future__ import annotations

import asyncio

from consensus.selection.choice import MAX_WEIGHT, Weights
from meshnode.mesh import State
from meshnode.state.variables import Variables

ALLOWED = range(MAX_WEIGHT + 1)
_DEFAULT = Weights()
#: variable -> (field of Weights, description)
VARIABLES = {
    "demos.quality": ("quality", "weight of the metric score in demo selection"),
    "demos.diversity": ("diversity", "weight of a demo's difference from those already selected"),
    "demos.cost": ("cost", "weight of the penalty for a demo's tokens"),
}
DEFAULTS = {name: getattr(_DEFAULT, field) for name, (field, _) in VARIABLES.items()}


async def read(state: State, writer: str, timeout_s: float) -> Weights:
    """Read the current weights, registering missing variables. Raises NoLeader or InvalidInput."""
    variables = Variables(state, {}, writer)
    await state.barrier("linearizable", timeout_s)
    missing = [name for name in VARIABLES if state.machine.variables.get(name) is None]
    await asyncio.gather(
        *(
            variables.register(
                name, int, getattr(_DEFAULT, field), ge=0, le=MAX_WEIGHT, description=description, timeout_s=timeout_s
            )
            for name, (field, description) in VARIABLES.items()
            if name in missing
        )
    )
    await state.barrier("linearizable", timeout_s)
    return known(state)


def known(state: State) -> Weights:
    """Return the weights from the local replica without waiting."""
    variables = Variables(state, {}, "")
    found = {field: variables.peek(name, None) for name, (field, _) in VARIABLES.items()}
    # The name may have been registered with another type.
    return Weights(**{field: value for field, value in found.items() if type(value) is int and value in ALLOWED})
