"""Measures the cost of giving each call a fresh copy of its program.

    python -m benchmarks.program_copies

Times the worker's copy and change detection for several program sizes, against the `copy.deepcopy` that DSPy uses.
"""

from __future__ import annotations

import copy
import timeit
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy

from meshnode.programs.isolation.program_copies import Built
from meshnode.programs.isolation.state_diff import differences

RUNS, REPEATS = 10, 5


class Program:
    """A program with an index."""

    def __init__(self, index: Any) -> None:
        self.index = index
        self.turns: list[str] = []


PROGRAMS: dict[str, Callable[[], Any]] = {
    "nothing else": lambda: [1],
    "a numpy array of 60 MiB": lambda: numpy.ones((60, 2**17)),
    "100,000 strings": lambda: [f"text {number}" for number in range(100_000)],
    "10,000 documents, each a dict": lambda: [{"text": f"text {number}", "number": number} for number in range(10_000)],
}


def milliseconds(work: Callable[[], Any]) -> float:
    """Return the best per-call time of several rounds."""
    return min(timeit.repeat(work, number=RUNS, repeat=REPEATS)) / RUNS * 1000


def changes(built: Built, now: Any) -> list[Any]:
    """Return the differences from the program as built."""
    return list(differences(built, now, lambda *_: frozenset()))


def main() -> None:
    """Print a table."""
    print(f"{'ms a call; it holds':32} {'copy':>8} {'compare':>8} {'deepcopy':>9}")
    for name, make in PROGRAMS.items():
        program = Program(make())
        built = Built(program)
        changed = built.fresh()
        costs = (
            milliseconds(built.fresh),
            milliseconds(partial(changes, built, changed)),
            milliseconds(partial(copy.deepcopy, program)),
        )
        print(f"{name:32} {costs[0]:8.2f} {costs[1]:8.2f} {costs[2]:9.2f}")


if __name__ == "__main__":
    main()
