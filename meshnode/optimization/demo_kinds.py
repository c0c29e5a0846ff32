"""The kinds of demos that a search races beside its fixed sets. Each helps some tasks, and harms others."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

from meshnode.core.text.json_text import to_json
from meshnode.optimization.search_space import Space, State, Trial
from meshnode.programs.nearest_demos import Retrieval, demo_count, is_retrieval

#: From the cheapest to serve. Retrieved demos defeat prompt caches.
KINDS = NO_DEMOS, FIXED_SET, NEAREST_EXAMPLES, LARGER_SET = "no demos", "fixed set", "nearest examples", "larger set"
RETRIEVAL_NOTICE = (
    "the state contains the training examples, and prompt caches no longer help, since demos vary by call"
)

LARGER = 32
MAX_SET_BYTES = 24 << 10  # about 6,000 tokens, which fit in a context of 8,192
MAX_POOL_BYTES = 256 << 10  # every task carries its state, and a promotion must hold it
MAX_BUDGET_SHARE = 0.5


def kind_of(state: State, space: Space) -> str:
    """Return which of `KINDS` a state has."""
    if is_retrieval(state.get("demos")):
        return NEAREST_EXAMPLES
    count = demo_count(state)
    if count > space.max_demos:
        return LARGER_SET
    return FIXED_SET if count else NO_DEMOS


def further_demos(space: Space) -> dict[str, Any]:
    """Return the value of "demos" for each further kind that a space allows."""
    if space.groups is None or not space.shows_labeled:
        return {}
    found: dict[str, Any] = {}
    rng = random.Random(0)  # not the strategy's, whose other candidates stay as they are
    if space.retrieves_by:
        examples = map(space.fields.as_demo, (*space.demos, *space.examples))
        distinct = list({to_json(one): one for one in examples}.values())
        if pool := fitting(rng.sample(distinct, len(distinct)), MAX_POOL_BYTES):
            retrieval = Retrieval(space.max_demos, list(space.retrieves_by), pool, space.rules.splitter)
            found[NEAREST_EXAMPLES] = retrieval.to_json()
    if space.allows_larger:
        indexes = (space.labeled_groups or space.groups).by_rank()[:LARGER]
        larger = fitting([space.solved.get(index, space.demo(index)) for index in indexes], MAX_SET_BYTES)
        if len(larger) >= 2 * space.max_demos:
            found[LARGER_SET] = rng.sample(larger, len(larger))
    return found


def affords_larger(base: Trial, budget_usd: float | None) -> bool:
    """Return whether a budget can score the larger set, if each demo costs as much as a whole call of the base."""
    return budget_usd is None or (1 + LARGER) * (base.cost_usd or 0.0) <= MAX_BUDGET_SHARE * budget_usd


def fitting(examples: Sequence[Mapping[str, Any]], limit_bytes: int) -> list[dict[str, Any]]:
    """Return the examples that fit in so many bytes of JSON, preferring earlier ones."""
    taken = []
    for example in map(dict, examples):
        if (size := len(to_json(example))) <= limit_bytes:
            taken.append(example)
            limit_bytes -= size
    return taken
