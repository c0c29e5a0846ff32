"""Converts between a compiled program and its serialized state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshnode.core.logs import get_logger
from meshnode.core.text.json_text import from_json, to_json
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy import demos, state
from meshnode.integrations.dspy.codec import NotSerializable
from meshnode.integrations.dspy.nearest import WithNearestDemos, take_retrieval
from meshnode.integrations.dspy.structure import classes_of, named_predictors
from meshnode.integrations.dspy_patches.requests import redirected
from meshnode.programs.nearest_demos import Retrieval
from meshnode.programs.state_validation import split_model

log = get_logger("meshnode.dspy")


def state_of(module: Any) -> bytes:
    """Serialize a program's state for nodes. Raises InvalidInput if it is not serializable."""
    if isinstance(module, WithNearestDemos):
        return to_json(module.state_around(from_json(state_of(module.program))))
    try:
        return state.dump(module, classes_of(module))
    except NotSerializable as error:
        raise InvalidInput(f"cannot send the program's state: {error} is not serializable") from None


def apply_state(module: Any, data: bytes, models: Sequence[Any]) -> Retrieval | None:
    """Apply a state saved by DSPy or found by `mesh.optimize`, as a node would. Return its retrieval, if any.

    Raises InvalidInput, or AppError if it belongs to another program.
    """
    classes = classes_of(module)
    own, model = split_model(data)
    own, retrieval = take_retrieval(own or b"{}", module)
    rest, shown, _ = demos.take(own)
    try:
        state.apply(rest, module, classes, models)
    except NotSerializable as error:
        raise InvalidInput(f"cannot apply the state: {error} is not available here") from None
    if shown is not None:
        demos.show(module, shown, classes)
    if model:
        for predictor in named_predictors(module).values():
            predictor.lm = redirected(predictor.lm or next(iter(models), None), model)
    found: dict[str, Any] = from_json(rest)
    if variables := found.get("variables"):
        log.warning(
            f"a dspy.Module cannot hold shared variables; the state has {', '.join(variables)}: set "
            "them with mesh.variables.set"
        )
    return retrieval
