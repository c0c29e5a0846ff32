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
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from consensus.selection.candidates import Merged
from consensus.selection.scores import SCALE, qualities
from consensus.selection.similarity import similarity, tokens_of

MAX_CHOSEN = 256
MAX_WEIGHT = 1_000_000


class Weights(msgspec.Struct, array_like=True, frozen=True):
    """Integer selection parameters, fixed for a round. Weights are relative, up to 10^6.

    Attributes:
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


class Chooser:
    """Picks sets of up to k candidates, by position, under a round's rules. Up to f proposers may be Byzantine.

    similar: compares two positions, from 0 to SCALE. With it, near-duplicates complete a set that would be short,
    unless the weights are stricter about them than the default. Without it, the rules are those of proof format 2.
    """

    def __init__(
        self,
        candidates: Sequence[Merged],
        k: int,
        weights: Weights,
        f: int = 0,
        similar: Callable[[int, int], int] | None = None,
    ) -> None:
        self._similar = similar or (lambda one, other: similarity(self.tokens[one], self.tokens[other]))
        self._completes = similar is not None and weights.near_duplicate >= Weights().near_duplicate
        self._candidates = candidates
        self._k = k
        self._weights = weights
        self._share = share_of(k, len({node for one in candidates for node in one.proposers}), f)
        self.tokens = [tokens_of(one.demo) for one in candidates]
        limit = weights.cost_limit_tokens
        self._costs = [min(tokens.total(), limit) * SCALE // limit for tokens in self.tokens]
        self._similarities: dict[int, list[int]] = {}

    def pick(
        self, eligible: Iterable[int], qualities_of: Callable[[Sequence[int], Sequence[int]], Sequence[int]]
    ) -> tuple[int, ...]:
        """Pick one set. `qualities_of(chosen, left)` is called before each step, and scores those left."""
        candidates, weights = self._candidates, self._weights
        left = sorted(eligible, key=lambda position: candidates[position].digest)
        quota_used: Counter[str] = Counter()
        nearest = [0] * len(candidates)  # the highest similarity to a chosen demo
        chosen: list[int] = []
        while len(chosen) < self._k:
            distinct = [one for one in left if nearest[one] < weights.near_duplicate]
            if not (pool := distinct or (left if self._completes else [])):
                break
            gains = [
                weights.quality * quality + weights.diversity * (SCALE - nearest[one]) - weights.cost * self._costs[one]
                for one, quality in zip(pool, qualities_of(chosen, pool), strict=True)
            ]
            best = pool[gains.index(max(gains))]  # ties go to the smallest digest
            left.remove(best)
            chosen.append(best)
            charged = min(candidates[best].proposers, key=lambda node: (quota_used[node], node))
            quota_used[charged] += 1
            nearest = list(map(max, nearest, self._similarities_to(best)))
            if quota_used[charged] >= self._share:
                left = [one for one in left if any(quota_used[by] < self._share for by in candidates[one].proposers)]
        return tuple(chosen)

    def _similarities_to(self, position: int) -> list[int]:
        if position not in self._similarities:
            self._similarities[position] = [self._similar(one, position) for one in range(len(self.tokens))]
        return self._similarities[position]


def choose(
    candidates: Sequence[Merged], quality: Sequence[int], k: int, weights: Weights, f: int = 0
) -> tuple[Chosen, ...]:
    """Select up to k candidates. `quality` has one score per candidate; up to f proposers may be Byzantine."""
    chooser = Chooser(candidates, k, weights, f)
    scored = list(zip(candidates, quality, chooser.tokens, strict=True))
    eligible = (position for position, score in enumerate(quality) if score >= weights.min_quality)
    picked = (scored[one] for one in chooser.pick(eligible, lambda _, left: [quality[one] for one in left]))
    return tuple(
        Chosen(one.demo, one.digest, score, tokens.total(), one.proposers, one.trace) for one, score, tokens in picked
    )


def select(
    candidates: Sequence[Merged], vectors: Mapping[str, Sequence[int]], f: int, k: int, weights: Weights
) -> tuple[Chosen, ...]:
    """Aggregate the validators' scores and select demos. Raises ValueError if there are too few vectors."""
    return choose(candidates, qualities(vectors, f), k, weights, f) if candidates else ()


def result_digest(chosen: Sequence[Chosen]) -> bytes:
    """Return the SHA-256 of the chosen demos, their order and their scores. Equal results have equal digests."""
    content = [[one.digest, one.quality] for one in chosen]
    return hashlib.sha256(b"meshnode.demos.1\0" + msgspec.msgpack.encode(content)).digest()
