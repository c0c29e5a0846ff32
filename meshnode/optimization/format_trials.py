"""The stage of an optimization that chooses the prompt format on each model; see `format_race`.

    base -> teacher, if any -> typical demos in each format -> the search's own strategy, in the formats that have won

With `max_demos="auto"`, the trials of `demo_sizes` take its place.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from meshnode.evaluation.racing import Entrant, Step
from meshnode.optimization import ladder
from meshnode.optimization.format_race import Shape, race_formats
from meshnode.optimization.mutation import bases_by_model
from meshnode.optimization.search_space import Candidate, Space, State, Trial, prompt_size
from meshnode.programs.nearest_demos import demo_count
from meshnode.programs.prompt_format import COMPACT, PROMPT, in_format
from meshnode.programs.state_validation import MODEL


class FormatTrials:
    """The candidates of the stage, by trial number. first_number: that of the first one."""

    def __init__(self, space: Space, seed: int, first_number: int) -> None:
        demos: dict[str, Any] = {}
        if space.groups is not None and (space.solved or space.shows_labeled):
            demos["demos"] = space.groups.typical(space.shown, random.Random(seed))
        states = [in_format(base | demos, one) for base in bases_by_model(space) for one in space.formats]
        self.candidates = dict(
            enumerate((Candidate(one, note=f"{one[PROMPT]} prompt") for one in states), first_number)
        )

    def rule(self, entrants: Mapping[int, Entrant], examples: int) -> Step:
        """Race the formats on each model; a `Rule`. The winners see every example, as the base has."""
        states = {number: one.state for number, one in self.candidates.items() if number in entrants}
        wanted: dict[int, int] = {}
        dropped: list[int] = []
        for model in dict.fromkeys(one.get(MODEL) for one in states.values()):
            own = {number: entrants[number] for number, state in states.items() if state.get(MODEL) == model}
            step = Step({})
            if len(own) > 1:
                step = race_formats(own, min(examples, ladder.SCORED_EXAMPLES), lambda number: shape_of(states[number]))
            wanted |= step.wanted or {number: examples for number in own if number not in step.dropped}
            dropped += step.dropped
        return Step(wanted, dropped)


def shape_of(state: State) -> Shape:
    """Return the number of demos and the format of a state."""
    return Shape(demo_count(state), is_default=state.get(PROMPT) != COMPACT)


def leading_formats(trials: Sequence[Trial]) -> dict[str | None, str]:
    """Return the format of the trial that got furthest on each model, among those that have one."""
    with_format = (one for one in trials if one.is_scored and PROMPT in one.candidate.state)
    ranked = sorted(with_format, key=lambda one: (-one.examples, -one.mean, prompt_size(one.candidate.state)))
    return {one.candidate.state.get(MODEL): one.candidate.state[PROMPT] for one in reversed(ranked)}


def in_leading_format(candidate: Candidate, formats: Mapping[str | None, str]) -> Candidate:
    """Return a candidate in the format of its model. A teacher keeps the base's. formats: see `leading_formats`."""
    if candidate.collect:
        return candidate
    return replace(candidate, state=in_format(candidate.state, formats.get(candidate.state.get(MODEL))))
