"""The docstring task as the study has it: a split for each seed, and the program whose demos are to be chosen.

The program is `examples.app`'s, with the embedded nearest-demonstration model called in place: it shows the demos in
its state and takes the model's answer. What it starts from ("the teacher") shows PER_MODULE examples of each module.

`Quick` is that model's answer without writing and reading the prompt, for hundreds of thousands of runs; `check` holds
it against the model itself.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import meshnode
from examples import docstrings
from examples.app import choose, prompt
from examples.docstrings import DEV_SHARE, Example
from meshnode.models.embedded import nearest_neighbour
from meshnode.models.embedded.prompt_parsing import UNKNOWN, Message

PROGRAM = "docstring"
PER_MODULE = 5

#: demos -> whether the program gets an example right with them
Model = Callable[[Sequence[Example]], Callable[[Example], bool]]

app = meshnode.App()


@app.program(PROGRAM)
def docstring() -> Callable[..., dict[str, str]]:
    """Predict `answer` from `docstring`, using the demos in the state."""

    def run(
        inputs: Mapping[str, Any],
        session: object = None,  # noqa: ARG001 (every program gets one)
        state: Mapping[str, Any] | None = None,
    ) -> dict[str, str]:
        asked = prompt((state or {}).get("demos", ()), inputs["docstring"])
        return {"answer": nearest_neighbour.answer([Message("user", asked)]).strip()}

    return run


@lru_cache(maxsize=1)
def _all() -> tuple[Example, ...]:
    train, dev = docstrings.load()
    return (*train, *dev)


def split(seed: int) -> tuple[list[Example], list[Example]]:
    """Return a seed's (train, dev) split, with DEV_SHARE of each module in dev."""
    rng = random.Random(f"split {seed}")
    by_module: defaultdict[str, list[Example]] = defaultdict(list)
    for example in _all():
        by_module[example["answer"]].append(example)
    train: list[Example] = []
    dev: list[Example] = []
    for module in sorted(by_module):
        examples = sorted(by_module[module], key=lambda one: one["docstring"])
        rng.shuffle(examples)
        share = round(len(examples) * DEV_SHARE)
        dev += examples[:share]
        train += examples[share:]
    rng.shuffle(train)
    rng.shuffle(dev)
    return train, dev


def teacher(train: Sequence[Example]) -> dict[str, Any]:
    """The state the program starts from."""
    return {"demos": choose(train, PER_MODULE)}


@lru_cache(maxsize=1 << 13)
def _counted(text: str) -> tuple[tuple[str, float], ...]:
    return tuple((term, 1.0 + math.log(n)) for term, n in Counter(nearest_neighbour.terms(text)).items())


class Quick:
    """A fast equivalent of the embedded model's index that caches term counts."""

    def __init__(self, demos: Sequence[Mapping[str, Any]]) -> None:
        self._answers = [demo["answer"] for demo in demos]
        counts = [_counted(" ".join(demo["docstring"].split())) for demo in demos]
        seen = Counter(term for count in counts for term, _ in count)
        self._idf = {term: 1.0 + math.log((1 + len(demos)) / (1 + df)) for term, df in seen.items()}
        self._postings: defaultdict[str, list[tuple[int, float]]] = defaultdict(list)
        for place, count in enumerate(counts):
            weights = [(term, frequency * self._idf[term]) for term, frequency in count]
            norm = math.hypot(*(weight for _, weight in weights))
            for term, weight in weights:
                self._postings[term].append((place, weight / norm))

    def answer(self, question: str) -> str:
        """Return the answer of the most similar demo; the first wins ties."""
        similarity = [0.0] * len(self._answers)
        for term, frequency in _counted(question):
            idf = self._idf.get(term)  # unknown terms do not affect the ranking
            if idf is not None:
                weight = frequency * idf
                for place, other in self._postings[term]:
                    similarity[place] += weight * other
        best = max(similarity, default=0.0)
        return self._answers[similarity.index(best)] if best else UNKNOWN


def check(seed: int, times: int = 100) -> None:
    """Assert that `Quick` agrees with the model."""
    train, dev = split(seed)
    rng = random.Random(f"check {seed}")
    run = docstring()
    for _ in range(times):
        shown, asked = rng.sample(train, rng.choice((1, 8, 32))), rng.choice(dev)
        assert Quick(shown).answer(asked["docstring"]) == run(asked, state={"demos": shown})["answer"]


def embedded(demos: Sequence[Example]) -> Callable[[Example], bool]:
    """The embedded model as a `Model`."""
    quick = Quick(demos)
    return lambda example: quick.answer(example["docstring"]) == example["answer"]


def score(demos: Sequence[Mapping[str, Any]], dev: Sequence[Example]) -> float:
    """Return the dev accuracy with these demos, from 0 to 1."""
    return sum(map(embedded(demos), dev)) / len(dev)
