"""The format of a DSPy program's prompts, as part of its state. Needs no DSPy.

    {"mesh_prompt": "compact", "demos": […]}          a search's result: for all predictors that get its demos
    {"predict": {"mesh_prompt": "compact", …}}        for one predictor; a part without the key has the default format
    {"predict": {WRAPPER: {…}}}                       the same, as `program.save` writes it

In a round of demo selection, the candidate `MARKER` ends each sequence that is scored in the compact format. So the
vote and the proof cover the format, and replicas of any release can check them.

The wrapper hides a predictor's part from plain DSPy, whose `load` then fails instead of changing the prompts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

PROMPT = "mesh_prompt"
COMPACT = "compact"
DEFAULT = "default"
WRAPPER = f"{PROMPT} is compact; load this file with meshnode.dspy.load"
MARKER = {PROMPT: COMPACT}
# The warnings of a run in which no compact predictor got its outputs from a compact prompt.
UNDER_ADAPTER = "some runs had no compact prompt, because the program called its predictors under an adapter"
RETRIED = "some responses to compact prompts did not parse, so those calls were repeated in the default format"


def names_format(state: bytes | None) -> bool:
    """Return whether a state's JSON has one of these keys."""
    return state is not None and f'"{PROMPT}'.encode() in state


def in_format(state: Mapping[str, Any], prompt: str | None) -> dict[str, Any]:
    """Return a state with this format, or unchanged without one."""
    return {**state, PROMPT: prompt} if prompt else dict(state)


def state_of_sequence(candidates: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the demos among a round's candidates, and the format if they have its marker."""
    demos = [one for one in candidates if one != MARKER]
    return in_format({"demos": demos}, COMPACT if MARKER in candidates else None)


def unwrapped(state: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the wrappers by the key of a predictor. A bare predictor's part is the whole state."""
    return _unwrapped_part({name: _unwrapped_part(one) if type(one) is dict else one for name, one in state.items()})


def _unwrapped_part(part: dict[str, Any]) -> dict[str, Any]:
    if type(part.get(WRAPPER)) is not dict:
        return part
    return in_format(part[WRAPPER], COMPACT) | {name: value for name, value in part.items() if name != WRAPPER}
