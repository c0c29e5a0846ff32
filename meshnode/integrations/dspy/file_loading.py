"""Loads any result file into a script's own DSPy program."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

import dspy

from meshnode.core.text.json_text import to_json
from meshnode.errors import ConfigError, InvalidInput
from meshnode.evaluation.state_loading import state_and_models
from meshnode.integrations.dspy.compact_predictor import checked_format, set_formats
from meshnode.integrations.dspy.compiled_state import apply_state
from meshnode.integrations.dspy.internals import mark_compiled
from meshnode.integrations.dspy.lm_serialization import CONNECTION, without_connection
from meshnode.integrations.dspy.nearest import PROGRAM, WithNearestDemos
from meshnode.integrations.dspy.saved_fields import in_program_order
from meshnode.integrations.dspy.state import warn_of_compiled
from meshnode.integrations.dspy.structure import held_models, named_predictors
from meshnode.integrations.dspy_provider import PREFIX, base_of, key_at
from meshnode.programs.dspy_state import SEARCHED_KEYS, dspy_part, predictors_in
from meshnode.programs.nearest_demos import is_retrieval
from meshnode.programs.prompt_format import DEFAULT, PROMPT, unwrapped
from meshnode.programs.state_validation import MODEL


def load(program: Any, path: str | os.PathLike[str] | Mapping[str, Any], **options: Any) -> Any:
    """Return a copy of a program in the state of a JSON file from `optimize`, `demos select`, `Optimize` or `save`.

    Unlike DSPy's `load`, it also reads retrieved demos, compact prompts, and the files of any release. A model that
    `optimize` has chosen is called through the mesh if one is connected. A saved model gets the address and key of the
    program's own or the configured one, if that has the same name or address.

    Args:
        program: a DSPy module of the shape that the file was written for.
        path: the file, or a result's `state`.
        **options: those of DSPy's `load`.

    Raises:
        InvalidInput: the file cannot be read, or was written for another program.

    Examples:
        >>> from meshnode.dspy import load
        >>> program = load(dspy.Predict("ticket -> answer"), "demos.json")
        >>> len(program.demos)
        16
    """
    state, models = state_and_models(path)
    loaded = (program.program if isinstance(program, WithNearestDemos) else program).deepcopy()
    known = [*filter(None, [dspy.settings.lm]), *held_models(loaded)]
    saved, rest = _split(state, loaded)
    if saved:
        try:
            _load_saved(loaded, saved, known, options)
        except KeyError as error:
            source = "the state" if isinstance(path, Mapping) else path
            raise InvalidInput(f"{source} has no {error}; load it into the program that it was written for") from None
    retrieval = apply_state(loaded, to_json(rest), known)
    for name, predictor in named_predictors(loaded).items():
        if name in models:
            on_mesh = PREFIX + state[MODEL]
            changes = {"model": on_mesh, "num_retries": 0} if _has_mesh(dspy.LM(on_mesh)) else {}
            predictor.lm = _connected(dspy.LM.load_state(without_connection(models[name]) | changes), None, known)
    if retrieval is not None:
        loaded = WithNearestDemos(loaded, retrieval)
        mark_compiled(loaded)
    return loaded


def _has_mesh(lm: Any) -> bool:
    """Return whether the mesh of a `mesh/…` model is connected."""
    try:
        key_at(base_of(lm))
    except ConfigError:
        return False
    return True


def _split(state: Mapping[str, Any], program: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the part of a state that the program's `save` has written, and the part that only meshnode reads."""
    saved = dict(state.get(PROGRAM) or dspy_part(state))
    if saved.keys() <= {"metadata"} or isinstance(saved.get("structure"), str):
        return {}, dict(state)
    rest = {name: value for name, value in state.items() if name in SEARCHED_KEYS}
    if PROGRAM not in state:  # a bare predictor saves "demos" itself, and a custom `dump_state` any key
        own = rest.keys() & unwrapped(program.dump_state()).keys() - {PROMPT}
        if is_retrieval(rest.get("demos")):
            own.discard("demos")
        saved |= {name: rest.pop(name) for name in own}
    return saved, rest


def _load_saved(program: Any, saved: dict[str, Any], known: Sequence[Any], options: Mapping[str, Any]) -> None:
    saved = unwrapped(saved)
    parts = predictors_in(saved)
    formats = {name: checked_format(part.pop(PROMPT, DEFAULT)) for name, part in parts.items()}
    for name, predictor in program.named_predictors():
        if name in parts:
            parts[name]["signature"] = in_program_order(name, parts[name]["signature"], predictor.signature)
    models = {name: part["lm"] for name, part in parts.items() if isinstance(part.get("lm"), dict)}
    for lm in models.values():
        lm.pop("api_key", None)  # DSPy never saves one, but would load it
    program.load_state(saved, **options)
    set_formats(program, formats)
    warn_of_compiled(program, parts)
    for name, predictor in named_predictors(program).items():
        if name in models and predictor.lm is not None:
            predictor.lm = _connected(predictor.lm, _address(models[name]), known)


def _connected(lm: Any, saved_address: Any, known: Sequence[Any]) -> Any:
    """Give a loaded model the connection of a known one that has its saved address, or else its name."""
    same = [one for one in known if saved_address and _address(one.kwargs) == saved_address]
    same += [one for one in known if one.model == lm.model and not _address(lm.kwargs)]
    lm.kwargs |= {name: value for one in same[:1] for name, value in one.kwargs.items() if name in CONNECTION}
    return lm


def _address(settings: Mapping[str, Any]) -> Any:
    return settings.get("api_base") or settings.get("base_url")
