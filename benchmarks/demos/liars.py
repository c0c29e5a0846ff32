"""Byzantine nodes that give their own candidates, and every run that shows one, the top score; all else zero.

`MislabelingProposer` proposes randomly mislabeled examples, which the training set contradicts.
`RedundantProposer` proposes correct examples from as few modules as possible, which make a poor set.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec

from consensus.selection.candidates import Merged
from consensus.selection.scores import SCALE
from meshnode.optimization.demos.program_runner import CandidateRunner, Outcome
from meshnode.optimization.demos.provenance import encode_demo
from meshnode.optimization.demos.set_search import Run
from meshnode.optimization.demos.trace import LABELED

_TRACE = msgspec.json.encode([{"says": "a run that never was"}])


class MislabelingProposer(CandidateRunner):
    """Proposes mislabeled demos and scores only its own highly."""

    async def demos(self, indices: Iterable[int], most: int, until: float) -> list[tuple[bytes, bytes]]:
        del until
        rng = random.Random(self._task.round_id)
        order = sorted(indices)
        rng.shuffle(order)
        self.lies = [self._wrong(index, rng) for index in order[:most]]
        return [(demo, _TRACE) for demo in dict.fromkeys(self.lies)]

    async def scores(self, merged: Sequence[Merged], *_: object) -> tuple[int, ...]:
        self.has_scored = True
        own = set(self.lies)
        return tuple(SCALE if one.demo in own else 0 for one in merged)

    async def outcomes(self, merged: Sequence[Merged], runs: Sequence[Run]) -> list[Outcome]:
        return [SCALE if any(merged[one].demo in self.lies for one in run.demos) else 0 for run in runs]

    def _wrong(self, index: int, rng: random.Random) -> bytes:
        example = self.examples[index]
        others = sorted({one["answer"] for one in self.examples} - {example["answer"]})
        return encode_demo({**example, "answer": rng.choice(others)})


class RedundantProposer(MislabelingProposer):
    """Proposes correct but redundant demos."""

    async def demos(self, indices: Iterable[int], most: int, until: float) -> list[tuple[bytes, bytes]]:
        del until
        share = sorted(indices)
        counted = Counter(self.examples[index]["answer"] for index in share)
        share.sort(key=lambda index: (-counted[self.examples[index]["answer"]], self.examples[index]["answer"]))
        self.lies = list(dict.fromkeys(encode_demo(self.examples[index]) for index in share))[:most]
        return [(demo, LABELED) for demo in self.lies]
