"""Greedy, deterministic selection of k demos, in integer arithmetic.

Each step takes the candidate that maximizes

    weight * quality  +  weight * (SCALE - highest similarity to a selected demo)  -  weight * cost

This is maximal marginal relevance (Carbonell and Goldstein, SIGIR 1998). Ties go to the smaller digest, and
near-duplicates of a selected demo are excluded. Cost is relative to `cost_limit_tokens` rather than the longest
candidate, so a malicious huge candidate cannot make the others look cheap.

Each node has a quota of ceil(k / (proposers - f)) demos. The set can thus be filled without any f nodes, and f
Byzantine nodes get at most f quotas. A candidate with several proposers is charged to the one with the most quota left,
so copying a candidate does not hurt its author.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from consensus.selection.candidates import Merged
from consensus.selection.scores import SCALE, qualities
from consensus.selection.similarity import similarity, tokens_of

MAX_CHOSEN = 256
MAX_WEIGHT = 1_000_000


class Weights(msgspec.Struct, array_like=True, frozen=True):
    """Integer selection parameters, fixed for a round. Weights are relative, up to 10^6.

    near_duplicate: the similarity at which two demos count as duplicates, out of SCALE.
    min_quality: the minimum score for selection, out of SCALE.
    cost_limit_tokens: the token count at which the cost is capped.
    """

    quality: int = 1000
    diversity: int = 100
    cost: int = 50
    near_duplicate: int = 900_000
    min_quality: int = 0
    cost_limit_tokens: int = 1000

    def error(self) -> str | None:
        """Return a one-line reason why the parameters are invalid, or None."""
        if any(not 0 <= weight <= MAX_WEIGHT for weight in (self.quality, self.diversity, self.cost)):
            return f"weights must be integers from 0 to {MAX_WEIGHT}"
        if not 0 < self.near_duplicate <= SCALE or not 0 <= self.min_quality <= SCALE:
            return f"near_duplicate and min_quality must be between 0 and {SCALE}"
        return (
            None
            if 1 <= self.cost_limit_tokens <= MAX_WEIGHT
            else f"cost_limit_tokens must be between 1 and {MAX_WEIGHT}"
        )


class Chosen(msgspec.Struct, frozen=True):
    """A selected demo, with its aggregate score (0 to SCALE) and proposers."""

    demo: bytes
    digest: bytes
    quality: int
    tokens: int
    proposers: tuple[str, ...]
    trace: bytes


def share_of(k: int, proposers: int, f: int) -> int:
    """Return each proposer's quota of the k demos, if up to f proposers are Byzantine."""
    return -(-k // max(1, proposers - f))


def choose(
    candidates: Sequence[Merged], quality: Sequence[int], k: int, weights: Weights, f: int = 0
) -> tuple[Chosen, ...]:
    """Select up to k candidates. `quality` has one score per candidate; up to f proposers may be Byzantine."""
    share = share_of(k, len({node for one in candidates for node in one.proposers}), f)
    quota_used: Counter[str] = Counter()
    counted = {one.digest: tokens_of(one.demo) for one in candidates}
    left = {
        one.digest: (one, score)
        for one, score in sorted(zip(candidates, quality, strict=True), key=lambda pair: pair[0].digest)
        if score >= weights.min_quality
    }
    max_similarity = dict.fromkeys(left, 0)
    chosen: list[Chosen] = []
    while left and len(chosen) < k:
        # Ties go to the smallest digest: `max` returns the first maximum, and `left` is sorted by digest.
        best = max(left, key=lambda digest: _gain(left[digest][1], max_similarity[digest], counted[digest], weights))
        one, score = left.pop(best)
        chosen.append(Chosen(one.demo, best, score, counted[best].total(), one.proposers, one.trace))
        quota_used[min(one.proposers, key=lambda node: (quota_used[node], node))] += 1
        for digest in list(left):
            max_similarity[digest] = max(max_similarity[digest], similarity(counted[digest], counted[best]))
            is_full = all(quota_used[node] >= share for node in left[digest][0].proposers)
            if is_full or max_similarity[digest] >= weights.near_duplicate:
                del left[digest]
    return tuple(chosen)


def select(
    candidates: Sequence[Merged], vectors: Mapping[str, Sequence[int]], f: int, k: int, weights: Weights
) -> tuple[Chosen, ...]:
    """Aggregate the validators' scores and select demos. Raises ValueError if there are too few vectors."""
    return choose(candidates, qualities(vectors, f), k, weights, f) if candidates else ()


def result_digest(chosen: Sequence[Chosen]) -> bytes:
    """Return the SHA-256 of the chosen demos, their order and their scores. Equal results have equal digests."""
    content = [[one.digest, one.quality] for one in chosen]
    return hashlib.sha256(b"meshnode.demos.1\0" + msgspec.msgpack.encode(content)).digest()


def _gain(quality: int, max_similarity: int, tokens: Counter[bytes], weights: Weights) -> int:
    cost = min(tokens.total(), weights.cost_limit_tokens) * SCALE // weights.cost_limit_tokens
    return weights.quality * quality + weights.diversity * (SCALE - max_similarity) - weights.cost * cost
