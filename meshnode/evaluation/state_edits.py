"""Finds the edits that make a result file mean one thing to meshnode and another to DSPy.

meshnode applies the file's top-level keys to the program, and DSPy reads each predictor's part. So every aspect of such
a part must follow from a top-level key, or else be as it was in the program.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_common_json
from meshnode.programs.dspy_state import demos_by_predictor, named_predictors_in, predictors_in
from meshnode.programs.state_validation import MODEL


class FileNotes(msgspec.Struct, frozen=True):
    """The part of a result file's metadata that its state is read by.

    added: the keys that are only for DSPy. base: the state's keys that the file lacks, or has in DSPy's form.
    models: each predictor's LM for the mesh model `model`, as DSPy saves it. digests: see `prompt_digests`.
    program: see `aspect_digests`. Files of 0.7.0 and earlier have neither `model` nor `program`.
    """

    added: list[str] = []
    base: dict[str, Any] = {}
    model: str | None = None
    models: dict[str, dict[str, Any]] = {}
    digests: tuple[str, str] | None = None
    program: dict[str, dict[str, str]] = {}
    has_dspy_file: bool = False

    def models_for(self, state: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
        """Return `models`, unless the state's mesh model has been replaced or removed."""
        names = (str(lm.get("model")) for lm in self.models.values())
        written = self.model or next((one.removeprefix("mesh/") for one in names if one.startswith("mesh/")), None)
        return self.models if MODEL in state and written in (None, state[MODEL]) else {}


def prompt_digests(content: Mapping[str, Any], state: Mapping[str, Any]) -> tuple[str, str]:
    """Hash the instructions and demos that meshnode reads from a file, and those that DSPy reads."""
    parts = named_predictors_in({**content, "": dict(content)})  # stored digests give a bare predictor no name
    for_dspy = {name: [one["signature"], one.get("demos")] for name, one in parts.items()}
    return _digest([state.get("instructions"), state.get("demos")]), _digest(for_dspy)


def aspect_digests(saved: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Hash each aspect of each predictor in a state that DSPy has saved."""
    return {
        name: {aspect: _digest(value) for aspect, value in _aspects(part).items()}
        for name, part in predictors_in(saved).items()
    }


def differing_aspects(content: Mapping[str, Any], state: Mapping[str, Any], notes: FileNotes) -> list[str]:
    """Return the aspects, such as "demos", in which DSPy's reading of a file's content differs from this state."""
    parts = predictors_in(content)
    own_parts = predictors_in(state)
    differing = set()
    for name, part in parts.items():
        expected = _from_top_level(state, name, parts)
        if MODEL in state:
            expected["model"] = notes.models_for(state).get(name) or _with_model(part.get("lm"), state[MODEL])
        for aspect, value in _aspects(part).items():
            if aspect in expected:
                is_same = value == expected[aspect]
            else:
                is_read = name in own_parts and value == _aspects(own_parts[name])[aspect]
                is_same = is_read or notes.program.get(name, {}).get(aspect) in (None, _digest(value))
            if not is_same:
                differing.add(aspect)
    return sorted(differing)


def _aspects(part: Mapping[str, Any]) -> dict[str, Any]:
    signature = part["signature"] if isinstance(part["signature"], dict) else {}
    lm = part.get("lm")
    if isinstance(lm, dict):  # JavaScript and jq write 1.0 as 1
        lm = {
            key: int(value) if isinstance(value, float) and value.is_integer() else value for key, value in lm.items()
        }
    return {
        "instructions": signature.get("instructions"),
        "field descriptions": signature.get("fields"),
        "demos": part.get("demos"),
        "model": lm,
        "config": part.get("config"),
    }


def _from_top_level(state: Mapping[str, Any], name: str, predictors: Collection[str]) -> dict[str, Any]:
    """Return the instructions and demos that a state's top-level keys give a predictor."""
    found: dict[str, Any] = {}
    texts = state.get("instructions")
    text = texts.get(name) if isinstance(texts, dict) else texts
    if text is not None:
        found["instructions"] = text
    demos = state.get("demos")
    if isinstance(demos, list) and all(isinstance(demo, dict) for demo in demos):
        found["demos"] = demos_by_predictor(demos, predictors)[name]
    elif demos is not None:
        found["demos"] = demos
    return found


def _with_model(lm: Any, model: str) -> dict[str, Any]:
    """Return a saved LM with another model of its provider."""
    settings = lm if isinstance(lm, dict) else {}
    provider = str(settings.get("model")).partition("/")[0]
    return settings | {"model": f"{provider}/{model}"}


def _digest(value: Any) -> str:
    return hashlib.sha256(to_common_json(value, repr, order="sorted")).hexdigest()[:16]
