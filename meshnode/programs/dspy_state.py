"""Converts a state to the one that DSPy's `load` reads. Needs no DSPy, so that files can be verified anywhere.

A demo is either flat, {field: value}, and shown to every predictor, or {predictor: {field: value}}. Workers use the
same rules, so a loaded program has the prompts that were scored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from meshnode.core.text.media import with_media_named
from meshnode.programs.adapters import Predictor
from meshnode.programs.nearest_demos import is_retrieval
from meshnode.programs.prompt_format import COMPACT, PROMPT
from meshnode.programs.state_validation import MODEL

AUGMENTED = "augmented"  # DSPy's mark of a demo that the program has generated
BARE = "self"  # the name of a program that is itself a predictor; its state is not nested under that name
CODED = "\0"  # starts a value that only meshnode can read; see `meshnode.integrations.dspy.demos`
SEARCHED_KEYS = frozenset({"demos", "instructions", "variables", MODEL, PROMPT})  # any others are in DSPy's format


class SavedProgram(msgspec.Struct, frozen=True):
    """The facts about a DSPy program from which its file for any state of a search can be written.

    state: what its `save` writes, given the base without `SEARCHED_KEYS`; empty if that is unknown.
    models: for each mesh model, each predictor's LM as `save` writes it, including those of compiled submodules.
    """

    state: dict[str, Any] = {}
    models: dict[str, dict[str, dict[str, Any]]] = {}


def dspy_part(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of a state that no built-in search changes."""
    return {name: value for name, value in state.items() if name not in SEARCHED_KEYS}


def has_parts(demo: Mapping[str, Any], predictors: Collection[str]) -> bool:
    """Return whether a demo maps predictors to their fields."""
    return any(name in predictors for name in demo) and all(isinstance(part, dict) for part in demo.values())


def demos_by_predictor(demos: Sequence[Mapping[str, Any]], predictors: Collection[str]) -> dict[str, list[Any]]:
    """Return the demos that each predictor sees: its own parts first, then the flat demos."""
    runs = [demo for demo in demos if has_parts(demo, predictors)]
    flat = [demo for demo in demos if not has_parts(demo, predictors)]
    return {name: [*({AUGMENTED: True, **run[name]} for run in runs if name in run), *flat] for name in predictors}


def is_ignored(demo: Mapping[str, Any], predictors: Sequence[Predictor]) -> bool:
    """Return whether DSPy leaves a demo out of all prompts, as it has no predictor's inputs and outputs."""
    if not predictors or has_parts(demo, [one.name for one in predictors]):
        return False
    return not any(demo.keys() & one.inputs and demo.keys() & one.outputs for one in predictors)


def for_display(demo: Mapping[str, Any], inputs: Collection[str]) -> dict[str, Any]:
    """Return a demo with these inputs first, or the predictors that have one, and without base64 or DSPy's mark."""
    readers = {name for name, part in demo.items() if isinstance(part, dict) and not part.keys().isdisjoint(inputs)}
    names = sorted(demo, key=lambda name: (name not in inputs, name not in readers))
    return {name: with_media_named(demo[name]) for name in names if name != AUGMENTED or demo[name] is not True}


def named_predictors_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a saved state that are predictors, by key."""
    return {name: part for name, part in state.items() if isinstance(part, dict) and "signature" in part}


def predictors_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of each predictor in a file that DSPy can load. Other keys are ignored."""
    return named_predictors_in(state) | ({BARE: state} if "signature" in state and "lm" in state else {})


def for_dspy(saved: SavedProgram, state: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return what the program's `save` would write in a state, or None if DSPy's `load` could not restore that."""
    parts = {name: dict(part) for name, part in predictors_in(saved.state).items()}
    texts, models = state.get("instructions", {}), saved.models.get(state.get(MODEL, ""), {})
    texts = dict.fromkeys(parts, texts) if isinstance(texts, str) else texts
    if not parts or is_retrieval(state.get("demos")) or texts.keys() - parts.keys():
        return None
    if COMPACT in (state.get(PROMPT) or part.get(PROMPT) for part in parts.values()):
        return None
    if MODEL in state and models.keys() != parts.keys():  # DSPy saves nothing of a compiled submodule
        return None
    if "demos" in state:
        for name, demos in demos_by_predictor(state["demos"], parts).items():
            if any(isinstance(value, str) and value.startswith(CODED) for demo in demos for value in demo.values()):
                return None
            parts[name]["demos"] = demos
    for name, text in texts.items():
        parts[name]["signature"] = {**parts[name]["signature"], "instructions": text}
    for name, lm in models.items():
        parts[name]["lm"] = lm
    for part in parts.values():
        part.pop(PROMPT, None)
    others = {name: value for name, value in saved.state.items() if name != PROMPT}
    return {**others, **parts.pop(BARE, {}), **parts}
