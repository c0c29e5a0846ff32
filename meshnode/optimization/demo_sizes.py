"""The first stage of a search with `max_demos="auto"`, which makes trials of the sizes of the `ladder`.

    base -> teacher, if a predictor lacks labels -> the usual sizes -> smaller ones, below a size that always fails

The search's own strategy then varies everything else, with the demos that have won.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from meshnode.core.text.counts import counted
from meshnode.core.text.json_text import to_json
from meshnode.evaluation.racing import FIRST_BATCH, Entrant, Step
from meshnode.optimization import ladder
from meshnode.optimization.demo_kinds import NO_DEMOS
from meshnode.optimization.format_race import step_down
from meshnode.optimization.format_trials import in_leading_format, leading_formats, shape_of
from meshnode.optimization.mutation import bases_by_model
from meshnode.optimization.search_space import Candidate, Space, State, Trial
from meshnode.optimization.teacher import teacher_for
from meshnode.programs.dspy_state import BARE
from meshnode.programs.nearest_demos import demo_count
from meshnode.programs.prompt_format import COMPACT, DEFAULT, PROMPT, in_format
from meshnode.programs.state_validation import MODEL

MIN_AFFORDABLE = 64  # runs of the base and the whole list; fewer leave too little for the shorter lists and the test


class DemoSizes:
    """A `Strategy` that proposes prefixes of one list, on each model and in each format.

    most: the limit of that list's length.
    """

    def __init__(self, space: Space, seed: int, most: int) -> None:
        self.formats = space.formats
        self._space = space
        self._rng = random.Random(seed if space.rules.is_one_search else f"sizes {seed}")
        self._indexes = ladder.longest_list(space.listed[:most], lambda at: _size_bytes(space.demo(at)))
        self._trials: list[Trial] = []
        self._shapes = {} if demo_count(space.base) else {0: shape_of(space.base)}  # by trial
        self._leading: Sequence[Mapping[str, Any]] = ()  # the demos that come first in a prompt
        self._proposals = self._in_rounds()

    @property
    def top(self) -> int:
        """The length of the list, or the number of examples that the teacher gets for it."""
        return len(self._indexes)

    @property
    def has_teacher(self) -> bool:
        """Whether a teacher's successful runs replace the list's examples."""
        return self._space.teaches_first or not self._space.shows_labeled

    def fit_to(self, affordable: float) -> bool:
        """Shorten the list if a budget covers too few runs of it, and return whether it was shortened."""
        before = self.top
        self._indexes = self._indexes[: max(1, int(before * affordable / MIN_AFFORDABLE))]
        return self.top < before

    def usual_candidates(self, demos: Sequence[Mapping[str, Any]] | None = None) -> list[Candidate]:
        """Return those that are scored if none fails, the longest first. demos: by default, the labeled list."""
        if demos is None:
            demos = list(map(self._space.demo, self._indexes))
        space = self._space
        bases = [in_format(base, one) for base in bases_by_model(space) for one in self.formats or [""]]
        candidates = (self._prefix(base, demos, size) for size in ladder.usual_sizes(len(demos)) for base in bases)
        unchanged = [space.base, {PROMPT: DEFAULT, **space.base}]
        return [one for one in candidates if one.state not in unchanged]

    def propose(self) -> Sequence[Candidate]:
        """Return the next round."""
        candidates = next(self._proposals, [])
        self._shapes |= {number: shape_of(one.state) for number, one in enumerate(candidates, len(self._trials))}
        return candidates

    def learn(self, trials: Sequence[Trial]) -> None:
        """Record the trials."""
        self._trials += trials

    def rule(self, entrants: Mapping[int, Entrant], examples: int) -> Step:
        """Apply `step_down`; a `Rule`. A base with demos of its own takes no part.

        Each size sees one batch, so that it has a score. The winner sees every example, as the base has.
        """
        if not (own := {number: one for number, one in entrants.items() if number in self._shapes}):
            return Step({})
        if not all(one.scores for one in own.values()):
            return Step(dict.fromkeys(own, FIRST_BATCH))
        scored = min(examples, ladder.SCORED_EXAMPLES)
        step = step_down(own, scored, self._shapes.__getitem__, by_batches=self._space.rules.is_one_search)
        return Step(dict.fromkeys(step.wanted, examples), step.dropped) if len(step.wanted) == 1 else step

    def _in_rounds(self) -> Iterator[list[Candidate]]:
        demos = list(map(self._space.demo, self._indexes))
        if self.has_teacher:
            yield [teacher_for(self._space, self._indexes)]
            teacher = self._trials[-1]
            completed = list((dict(zip(self._indexes, demos, strict=True)) | teacher.solved).values())
            runs = list(teacher.solved.values()) if self._space.rules.protects_runs else []
            demos = ladder.longest_list(completed if self._space.shows_labeled else teacher.demos, _size_bytes, runs)
            if self._space.rules.is_one_search and set(self._space.traced) - {BARE}:
                self._leading = runs  # as in a selection; see `demos_by_predictor`
        demos = ladder.shuffled_rungs(demos, self._rng)
        candidates = self.usual_candidates(demos)
        while candidates:
            yield candidates
            candidates = self._below_failures(self._trials[-len(candidates) :], demos)

    def _below_failures(self, trials: Sequence[Trial], demos: Sequence[Mapping[str, Any]]) -> list[Candidate]:
        """Return, for each model, the size below the smallest that failed on every example, unless that was tried."""
        formats = leading_formats([one for one in self._trials[1:] if demo_count(one.candidate.state)])
        in_leading = (one for one in trials if in_leading_format(one.candidate, formats) == one.candidate)
        failed = (one.candidate.state for one in in_leading if one.has_failed)
        candidates = []
        for state in {one.get(MODEL): one for one in failed}.values():
            size = next((one for one in ladder.sizes_for(len(demos)) if one < demo_count(state)), 0)
            if size not in ladder.RUNGS:
                candidates.append(self._prefix(state, demos, size))
        return candidates

    def _prefix(self, base: State, demos: Sequence[Mapping[str, Any]], size: int) -> Candidate:
        shown = sorted(demos[:size], key=lambda demo: demo not in self._leading)
        changes = {"demos": list(map(dict, shown))} if size or demo_count(base) else {}
        return Candidate({**base, **changes}, note=size_name(size, base.get(PROMPT)))


def with_fixed_demos(space: Space, state: State) -> Space:
    """Return the space that is left to search from a state whose demos are final."""
    return replace(space, base=state, max_demos=0, groups=None, chooses_size=False)


def size_name(count: int, prompt: str | None = None) -> str:
    """Return the note of a candidate with so many demos, which is also its key in the result's `kinds`."""
    return with_format_name(counted(count, "demo") if count else NO_DEMOS, prompt)


def with_format_name(kind: str, prompt: str | None) -> str:
    """Add the format to the name of a kind of demos, unless it is the default."""
    return f"{kind}, {COMPACT}" if prompt == COMPACT else kind


def _size_bytes(demo: Mapping[str, Any]) -> int:
    return len(to_json(dict(demo)))
