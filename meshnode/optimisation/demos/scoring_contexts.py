"""Groups candidates at random for scoring.

Scoring a demo alone is misleading, because a model that sees one example mostly repeats it. Each run therefore shows k
candidates, and a candidate's score is the mean of its runs. All candidates get the same examples equally often (apart
from padding), so score differences estimate their Banzhaf values from shared samples (Wang and Jia, "Data Banzhaf",
AISTATS 2023).

    block     all candidates, reshuffled and split into contexts of k
    run       a context with one of the block's EXAMPLES_EACH held-out examples

All validators use the round's seed, so honest scores differ only through a nondeterministic program or metric. This
matters because a Byzantine validator can move a score anywhere within the honest spread, and sampling noise far exceeds
a candidate's effect. Independent sampling gave more precise scores, but let one Byzantine validator in four get its
whole quota selected. So only rounds that tolerate no Byzantine validator sample independently.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

RUNS = 4096
EXAMPLES_EACH = 4
MAX_SEEN = 4  # runs per candidate and example; more add little information


def groups_of(candidates: int, shown: int) -> int:
    """Return the number of contexts in a block."""
    return -(-candidates // shown)


def useful_runs(candidates: int, shown: int, held_out: int) -> int:
    """Return the number of runs beyond which scores barely improve."""
    parts = groups_of(candidates, shown)
    return held_out * parts * (MAX_SEEN if parts > 1 else 1)  # in a single group, all get the same score


def contexts(
    candidates: int, shown: int, held_out: Sequence[int], runs: int, seed: str
) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yield up to `runs` pairs of (example index, candidate indices), but cover every candidate at least once.

    candidates: the total count. shown: the group size. held_out: example indices.
    """
    if not candidates or not held_out:
        return
    size = min(shown, candidates)
    rng = random.Random(seed)
    examples = list(held_out)
    rng.shuffle(examples)
    indices = list(range(candidates))
    parts = groups_of(candidates, shown)
    left = max(parts, min(runs, useful_runs(candidates, shown, len(examples))))
    start = 0
    while left >= parts:
        each = min(EXAMPLES_EACH, len(examples), left // parts)
        rng.shuffle(indices)
        cut = [*indices, *indices[: parts * size - candidates]]
        for step in range(each):
            example = examples[(start + step) % len(examples)]
            yield from ((example, tuple(cut[first : first + size])) for first in range(0, len(cut), size))
        start += each
        left -= each * parts
