"""The rules of each version of the searches: optimizations, and since version 6 demo selections.

Resuming replays the strategy, so a stored run must be searched by the rules that it started with. To change what a
search proposes or how it scores, add a rule and a version here.
"""

from __future__ import annotations

from typing import NamedTuple

from meshnode.core.text.words import Splitter
from meshnode.errors import InvalidInput
from meshnode.evaluation.racing import FINALISTS


class SearchRules(NamedTuple):
    """The behavior of one version. The defaults are those of version 1."""

    races: bool = False
    holds_out: bool = False  # sets test examples aside
    draws_evenly: bool = False  # diverse demos, and each listed value before any repeats
    checks_candidates: bool = False  # builds a sample of them before the first call
    splits_by_inputs: bool = False  # instead of by whole rows
    any_scale: bool = False  # otherwise a failure scores 0, and 1 is perfect
    finalists: float = 0.0  # see `drop_trailing`
    races_kinds: bool = False  # also tries the nearest examples and a larger set
    samples: bool = False  # scores only as many examples as are useful and affordable
    skips_ignored: bool = False  # tries no labeled demos that the program would leave out of its prompts
    teaches_steps: bool = False  # a teacher's run gives each predictor of a DSPy program its own demo
    types_demos: bool = False  # see `typed_demos`
    follows_labels: bool = False  # see `demo_fields`, `demo_labels` and `demo_list`
    groups_copies: bool = False  # see `near_copies`
    protects_runs: bool = False  # see `teacher_demos`
    is_one_search: bool = False  # a selection and an optimization sample, split and choose a size alike
    splitter: Splitter = 1  # finds the words by which examples are compared


RULES = {1: SearchRules()}
RULES[2] = RULES[1]._replace(races=True, holds_out=True, draws_evenly=True, checks_candidates=True)
RULES[3] = RULES[2]._replace(splits_by_inputs=True, any_scale=True, finalists=FINALISTS)
RULES[4] = RULES[3]._replace(races_kinds=True)
RULES[5] = RULES[4]._replace(samples=True, skips_ignored=True)
RULES[6] = RULES[5]._replace(teaches_steps=True, types_demos=True)
RULES[7] = RULES[6]._replace(follows_labels=True, groups_copies=True, protects_runs=True)
RULES[8] = RULES[7]._replace(splitter=2, is_one_search=True)


def rules_of(version: int) -> SearchRules:
    """Return a version's rules. Raises InvalidInput for one of a later release."""
    if version not in RULES:
        raise InvalidInput(f"this run has search version {version}; upgrade meshnode to resume it")
    return RULES[version]
