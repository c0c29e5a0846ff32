"""From a compiled program to its state, and back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import structlog

from meshnode.core.text.json_text import from_json
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy import demos, state
from meshnode.integrations.dspy.codec import NotCarried
from meshnode.integrations.dspy.structure import classes_of

log = structlog.get_logger("meshnode.dspy")


def state_of(module: Any) -> bytes:
    """What nodes take as the state of this program. Raises InvalidInput if something in it can't travel."""
    try:
        return state.dump(module, classes_of(module))
    except NotCarried as error:
        raise InvalidInput(f"the program holds {error} which can't travel") from None


def give_state(module: Any, data: bytes, models: Sequence[Any]) -> None:
    """Compile a program by a state, as a node does: DSPy's own, or one that `mesh.optimize` has found.

    Raises InvalidInput, or AppError if it belongs to another program.
    """
    classes = classes_of(module)
    rest, shown, _ = demos.take(data)
    try:
        state.apply(rest, module, classes, models)
    except NotCarried as error:
        raise InvalidInput(f"the state asks for {error} can't be had here") from None
    if shown is not None:
        demos.show(module, shown, classes)
    found: dict[str, Any] = from_json(rest)
    if variables := found.get("variables"):
        log.warning(
            f"a dspy.Module holds no variables of the mesh; the state has {', '.join(variables)}: set them by "
            "mesh.variables.set"
        )
