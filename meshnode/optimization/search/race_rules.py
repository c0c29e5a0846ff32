"""Chooses the rule that drops the entrants of a search's races, and puts them in order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from meshnode.evaluation.racing import Rule, drop_trailing, score_all
from meshnode.optimization.cost_rules import cheapest_on_target, drop_dominated
from meshnode.optimization.demo_kinds import KINDS, kind_of
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.trials import Trials
from meshnode.optimization.search_space import Candidate, Space, prompt_size


def usual_rule(context: SearchContext) -> Rule:
    """Return the rule for the strategy's candidates."""
    if not _uses_races(context):
        return score_all
    return getattr(context.prepared.strategy, "rule", _default_rule(context.space))


def example_order(context: SearchContext) -> Sequence[int]:
    """Return the indexes of the scoring set. They are shuffled if a trial may see only the first ones."""
    if _uses_races(context) or context.prepared.sizes is not None:
        return context.prepared.order
    return range(len(context.space.examples))


def in_start_order(
    candidates: Mapping[int, Candidate], *, has_budget: bool, chooses_size: bool
) -> Mapping[int, Candidate]:
    """Sort the candidates of a race into the order in which they are opened."""
    if not has_budget:  # with one, the candidates tried before it runs out would all be alike
        return dict(sorted(candidates.items(), key=lambda item: _prompt_prefix(item[1])))
    if chooses_size:  # the reserve prices each row like the costliest so far
        return dict(sorted(candidates.items(), key=lambda item: prompt_size(item[1].state)))
    return candidates


def in_tie_order(numbers: Iterable[int], trials: Trials, space: Space) -> list[int]:
    """Sort entrants for a rule's ties. With a target, fewer demos count as cheaper if there are no prices."""
    if space.target is None and not space.rules.races_kinds:
        return sorted(numbers)
    states = {number: trial.candidate.state for number, trial in trials.done.items()}
    states |= {number: running.candidate.state for number, running in trials.running.items()}
    if space.target is None:  # fixed sets keep their order, ahead of the costlier kinds
        return sorted(numbers, key=lambda number: (max(1, KINDS.index(kind_of(states[number], space))), number))
    return sorted(numbers, key=lambda number: (prompt_size(states[number]), number))


def _uses_races(context: SearchContext) -> bool:
    return context.request.race and context.space.rules.races and getattr(context.prepared.strategy, "races", True)


def _default_rule(space: Space) -> Rule:
    finalists = space.rules.finalists
    if space.target is not None:
        return partial(cheapest_on_target, target=space.target / 100, finalists=finalists)
    if space.compares_cost:
        return partial(drop_dominated, finalists=finalists)
    return partial(drop_trailing, finalists=finalists)


def _prompt_prefix(candidate: Candidate) -> list[bytes]:
    """Order candidates so that those with a common prompt prefix run one after another, while it is still cached."""
    return [msgspec.json.encode(candidate.state.get(part), order="deterministic") for part in ("instructions", "demos")]
