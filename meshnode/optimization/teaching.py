"""The teacher that a user has chosen for a selection or an optimization, and how often it runs. No I/O.

A teacher's model may cost twenty times the program's. So it stops once enough of its runs have succeeded, and a
budget leaves most of its dollars to the scoring.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable

import msgspec

MAX_SPARE = 8  # successful runs beyond those of one prompt, so that the search has a choice
MAX_MISSES = 48  # runs that yield no demo
MIN_RUNS = 4  # however small the budget is
BUDGET_SHARE = 1 / 3
FEWER_RUNS = "to fit the budget, the teacher runs on only {} examples; start again with a larger budget for more"


class DemoMix(msgspec.Struct, frozen=True):
    """DSPy's limits for a prompt: up to `bootstrapped` runs, which examples fill up to `labeled` demos in all."""

    bootstrapped: int
    labeled: int

    @property
    def size(self) -> int:
        """The most demos in a prompt."""
        return max(self.bootstrapped, self.labeled)

    def limit[T](self, demos: Iterable[T], is_run: Callable[[T], bool], example_of: Callable[[T], T | None]) -> list[T]:
        """Return the demos within the limits, the runs first. A run too many is replaced by its labeled example."""
        runs: list[T] = []
        examples: list[T] = []
        for demo in demos:
            if is_run(demo) and len(runs) < self.bootstrapped:
                runs.append(demo)
                continue
            example = example_of(demo) if is_run(demo) else demo
            if example is not None and example not in examples:
                examples.append(example)
        return runs + examples[: max(0, self.labeled - len(runs))]


class Teaching(msgspec.Struct, frozen=True, omit_defaults=True):
    """How the candidate demos are made. Methods take k, the number of demos in a prompt.

    model: the mesh model of the teacher's runs. state: its JSON state. Each is empty for the program's own.
    affordable: the runs that a budget allows it; None without a budget.
    """

    model: str = ""
    state: bytes = b""
    mix: DemoMix | None = None
    affordable: int | None = None

    @property
    def name(self) -> str:
        """The setting that a resumed run must repeat."""
        if self == Teaching(self.model):
            return self.model
        return hashlib.sha256(msgspec.msgpack.encode(self)).hexdigest()[:16]

    def wanted(self, k: int) -> int:
        """Return the number of successful runs after which the teacher stops."""
        shown = k if self.mix is None else self.mix.bootstrapped
        return shown + min(shown, MAX_SPARE)

    def max_runs(self, k: int) -> int:
        """Return the number of runs after which it stops in any case."""
        if not self.wanted(k):
            return 0
        return self.wanted(k) + MAX_MISSES if self.affordable is None else self.affordable

    def runs_within(self, k: int, examples: int, budget: float, price: float) -> int:
        """Return its runs on so many examples under a search's budget. price: of one run, in the budget's unit."""
        most = min(examples, self.max_runs(k))
        if not price:
            return most
        return min(most, max(MIN_RUNS, int(BUDGET_SHARE * budget / price)))


def batch_end(done: int, missing: int, total: int) -> int:
    """Return how many of `total` examples a teacher has run after its next batch; `done` if it is to stop.

    missing: the successes that are still wanted. Batches grow, so that a poor teacher does not run one at a time.
    """
    if missing <= 0:
        return done
    return min(total, done + max(missing, done // 4))
