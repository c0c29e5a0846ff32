"""The first stage of a search that was given a teacher, or whose examples lack a predictor's fields.

    base -> the base on other models -> teacher -> the search's own strategy, which draws from the teacher's runs

Each successful run is one demo with a part for each predictor, as in `demos select` and DSPy's `BootstrapFewShot`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from meshnode.optimization.mutation import other_models
from meshnode.optimization.options import LABELED
from meshnode.optimization.search_space import Candidate, Space, Trial, digest
from meshnode.programs.adapters import Predictor
from meshnode.programs.dspy_state import BARE
from meshnode.programs.state_validation import MODEL

COLLECT = 100  # examples that a teacher runs on
_WHOLE_PROGRAMS = ([BARE], ["predict"])  # the predictor names of dspy.Predict and dspy.ChainOfThought


def lacks_fields(examples: Sequence[Mapping[str, Any]], predictors: Sequence[Predictor]) -> bool:
    """Return whether a predictor has a field that some example lacks, so that a teacher's run adds to it."""
    fields = {name for one in predictors for name in (*one.inputs, *one.outputs)}
    return not all(fields <= example.keys() for example in examples)


def unlabeled_steps(predictors: Sequence[Predictor], fields: Collection[str]) -> list[str]:
    """Return the predictors for which examples with these fields lack an input, or all outputs.

    If a predictor is the whole program, missing outputs more likely mean a misnamed column, which the precheck reports.
    """
    is_whole = [one.name for one in predictors] in _WHOLE_PROGRAMS
    return [
        one.name
        for one in predictors
        if one.name not in fields  # otherwise the examples already have a part for it
        and (not set(one.inputs).issubset(fields) or (set(one.outputs).isdisjoint(fields) and not is_whole))
    ]


def missing_outputs(predictors: Sequence[Predictor], fields: Collection[str]) -> str:
    """Return a warning if a predictor is the whole program and the examples have none of its outputs, or else ""."""
    if [one.name for one in predictors] not in _WHOLE_PROGRAMS:
        return ""
    [predictor] = predictors
    if not {predictor.name, *predictor.outputs}.isdisjoint(fields):
        return ""
    output = predictor.outputs[-1]
    return (
        f"the examples have no {output!r}, so only the program's own successful runs can be demos; if another column "
        f"holds that label, rename it with --map {output}=COLUMN"
    )


class Teacher:
    """A `Strategy` that ends with the teacher's trial, by default on the model whose base scores best."""

    def __init__(self, space: Space, options: Mapping[str, Any]) -> None:
        assert space.groups is not None, "the examples are taken from the groups"
        most = COLLECT if space.teaching is None else space.teaching.max_runs(space.max_demos)
        self.indexes = space.groups.by_rank()[: options.get("collect", most)]
        self._space = space
        self._trials: list[Trial] = []
        self._proposals = self._in_rounds()

    def propose(self) -> Sequence[Candidate]:
        """Return the next round."""
        return next(self._proposals, [])

    def learn(self, trials: Sequence[Trial]) -> None:
        """Record the trials."""
        self._trials += trials

    def _in_rounds(self) -> Iterator[list[Candidate]]:
        if others := other_models(self._space):
            yield others
        strongest = max(self._trials, key=lambda trial: trial.mean)
        if self.indexes:
            yield [teacher_for(self._space, self.indexes, strongest.candidate.state.get(MODEL))]


def teacher_for(space: Space, indexes: Sequence[int], model: str | None = None) -> Candidate:
    """Return the candidate that collects demos from these examples. It sees the first ones as labeled demos."""
    state = dict(space.base)
    shown = indexes
    if space.teaching is not None:
        model = space.teaching.model or model
        if not space.traced:  # only a DSPy program's run leaves out its own example
            shown = sorted(set(range(len(space.demos))).difference(indexes))
    most = LABELED if space.chooses_size and space.rules.is_one_search else space.shown
    if space.shows_labeled:
        state["demos"] = [space.demo(index) for index in shown[:most]]
    if model is not None:
        state[MODEL] = model
    return Candidate(state, note="teacher", collect=tuple(indexes))


def taught(space: Space, trials: Sequence[Trial]) -> Space:
    """Return the space whose sets are drawn from the demos that these trials have collected."""
    assert space.groups is not None, "a teacher's examples are taken from the groups"
    solved = {index: demo for trial in trials for index, demo in trial.solved.items()}
    if solved:
        groups = space.groups.preferring(solved, space.shown)
        return replace(space, solved=solved, groups=groups, labeled_groups=space.groups)
    return space if space.shows_labeled else replace(space, max_demos=0, groups=None)


def within_mix(candidate: Candidate, space: Space, trials: Sequence[Trial]) -> Candidate:
    """Return a candidate whose demos keep to the user's `DemoMix`, if there is one. trials: include the teacher's."""
    if space.teaching is None or space.teaching.mix is None or "demos" not in candidate.state:
        return candidate
    sources = {digest(demo): index for trial in trials for index, demo in trial.solved.items()}
    demos: list[dict[str, Any]] = space.teaching.mix.limit(
        candidate.state["demos"], lambda demo: digest(demo) in sources, lambda run: space.demo(sources[digest(run)])
    )
    return msgspec.structs.replace(candidate, state={**candidate.state, "demos": demos})
