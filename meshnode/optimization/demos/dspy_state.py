"""Places a list of demos in a DSPy program's state. Needs no DSPy, so that a file can be verified anywhere.

A demo is either flat, {field: value}, and shown to every predictor, or {predictor: {field: value}}. Workers use the
same rules, so a loaded program has the prompts that were scored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from meshnode.programs.adapters import Predictor

AUGMENTED = "augmented"  # DSPy's mark of a demo that the program has generated
BARE = "self"  # the name of a program that is itself a predictor; its state is not nested under that name
CODED = "\0"  # starts a value that only meshnode can read; see `meshnode.integrations.dspy.demos`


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


def predictors_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of each predictor in a file that DSPy can load. Other keys are ignored."""
    found = {name: part for name, part in state.items() if isinstance(part, dict) and "signature" in part}
    return found | ({BARE: state} if "signature" in state and "lm" in state else {})


def with_demos(state: Mapping[str, Any], demos: Sequence[Mapping[str, Any]]) -> dict[str, Any] | None:
    """Return the result of a program's `dump_state` with these demos, or None if DSPy could not load them."""
    predictors = predictors_in(state)
    shown = demos_by_predictor(demos, predictors)
    values = (value for own in shown.values() for demo in own for value in demo.values())
    if not predictors or any(isinstance(value, str) and value.startswith(CODED) for value in values):
        return None
    parts = {name: {**part, "demos": shown[name]} for name, part in predictors.items()}
    return {**state, **parts.pop(BARE, {}), **parts}
