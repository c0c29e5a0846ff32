"""The alternatives to a search of ours: no demos, one random set of them, and random search."""

from __future__ import annotations

import random
from collections.abc import Sequence
from statistics import fmean

from benchmarks.demos.public_tasks import Example, Problem
from benchmarks.demos.small_model import SmallModel
from meshnode.evaluation.metrics import exact

K = 8
RANDOM_SETS = 10
VALIDATION = 40


def accuracy(model: SmallModel, problem: Problem, demos: Sequence[Example], examples: Sequence[Example]) -> float:
    answers = model.answer(problem, demos, [one["text"] for one in examples])
    return 100 * fmean(exact(one, {"answer": answer}) for answer, one in zip(answers, examples, strict=True))


def random_set(model: SmallModel, problem: Problem) -> float:
    """Return the expected test score of one random set. Each of several sets gets a part of the test examples."""
    rng = random.Random(f"sets {problem.seed}")
    parts = (problem.test[first::RANDOM_SETS] for first in range(RANDOM_SETS))
    return fmean(accuracy(model, problem, rng.sample(problem.train, K), part) for part in parts)


def random_search(model: SmallModel, problem: Problem, calls: int) -> float:
    """Return the test score of the best of as many random sets as at least `calls` can validate."""
    rng = random.Random(f"search {problem.seed}")
    validation, source = problem.train[:VALIDATION], problem.train[VALIDATION:]
    sets = [rng.sample(source, K) for _ in range(0, calls, VALIDATION)]
    return accuracy(model, problem, max(sets, key=lambda one: accuracy(model, problem, one, validation)), problem.test)
