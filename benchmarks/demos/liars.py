"""Byzantine nodes that give their own candidates the top score and all others zero.

`Clumsy` proposes randomly mislabelled examples, which the training set contradicts. `Cunning` proposes correct examples
from as few modules as possible, which make a poor set.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec

from consensus.selection.candidates import Merged
from consensus.selection.scores import SCALE
from meshnode.optimisation.demos.program_runner import CandidateRunner
from meshnode.optimisation.demos.provenance import encode_demo
from meshnode.optimisation.demos.trace import LABELLED

_TRACE = msgspec.json.encode([{"says": "a run that never was"}])


class Clumsy(CandidateRunner):
    """Proposes mislabelled demos and scores only its own highly."""

    async def demos(self, indices: Iterable[int], most: int, seed: str, until: float) -> list[tuple[bytes, bytes]]:
        del until
        rng = random.Random(seed)
        order = sorted(indices)
        rng.shuffle(order)
        self.lies = [self._wrong(index, rng) for index in order[:most]]
        return [(demo, _TRACE) for demo in dict.fromkeys(self.lies)]

    async def scores(self, merged: Sequence[Merged], shown: int, until: float) -> tuple[int, ...]:
        del shown, until
        own = set(self.lies)
        return tuple(SCALE if one.demo in own else 0 for one in merged)

    def _wrong(self, index: int, rng: random.Random) -> bytes:
        example = self.examples[index]
        others = sorted({one["answer"] for one in self.examples} - {example["answer"]})
        return encode_demo({**example, "answer": rng.choice(others)})


class Cunning(Clumsy):
    """Proposes correct but redundant demos."""

    async def demos(self, indices: Iterable[int], most: int, seed: str, until: float) -> list[tuple[bytes, bytes]]:
        del seed, until
        share = sorted(indices)
        counted = Counter(self.examples[index]["answer"] for index in share)
        share.sort(key=lambda index: (-counted[self.examples[index]["answer"]], self.examples[index]["answer"]))
        self.lies = list(dict.fromkeys(encode_demo(self.examples[index]) for index in share))[:most]
        return [(demo, LABELLED) for demo in self.lies]
