"""Compares GEPA variants at several budgets and thread counts: `python -m benchmarks.optimizers gepa_budgets`.

The `gepa` library is real; the tasks, the clock and the prices are simulated, as in `instructions`. The peer is the
library's own parallel sampling and selection, with its reflections run concurrently as ours are.

Our settings were chosen on seeds below 11,000. Runs start at seed 20,000.
"""

import argparse
import math
import re
from statistics import fmean, stdev

from gepa.strategies.proposal_sampling import IndependentSampling
from gepa.strategies.proposal_selection import BestImprovement

from benchmarks.optimizers.instructions import library
from benchmarks.optimizers.simulated_task import FIRST_INSTRUCTION, SHARES, Task, team_of, tickets, topics_in
from meshnode.optimization.reflective import MINIBATCH, width_for_threads
from meshnode.optimization.reflective.wide_steps import BestNewChild, WideSampling


class Ladder:
    """Each reflection learns the rule of one failed topic, without error. Only more generations raise the score."""

    def known(self, instruction):
        return set(map(int, re.findall(r"Topic (\d+)", instruction)))

    def true_score(self, instruction):
        return 100 * sum(SHARES[topic] for topic in self.known(instruction)) / sum(SHARES)

    def answer(self, instruction, ticket):
        [topic] = topics_in(ticket)
        return team_of(topic) if topic in self.known(instruction) else "unsure"

    def reflect(self, instruction, topics, _prompt):
        return FIRST_INSTRUCTION + "".join(f" Topic {one}." for one in sorted({*self.known(instruction), *topics[:1]}))


TASKS = {"noisy": Task(), "ladder": Ladder()}


def variants(budget, threads):
    width, shared = width_for_threads(threads), {"budget": budget, "slots": threads}
    ours = WideSampling(width, MINIBATCH, lambda: budget, adapts=True), BestNewChild()
    return [library({}, **shared)] + [
        library({"sampling_strategy": sampling, "selection_strategy": selection}, is_concurrent=True, **shared)
        for sampling, selection in ((IndependentSampling(width), BestImprovement()), ours)
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use 20 seeds instead of 100")
    parser.add_argument("--first-seed", type=int, default=20_000)
    parser.add_argument("--data", help=argparse.SUPPRESS)
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + (20 if options.quick else 100))
    print("task | calls | validation | threads | stock: score, s, USD | library, parallel: gain, s, USD | ours")
    for name, task in TASKS.items():
        for budget, size in ((150, 15), (400, 30), (800, 30), (800, 100)):
            data = [(tickets("train", seed, 150), tickets("validation", seed, size), seed) for seed in seeds]
            for threads in (8, 48):
                cells, stock = [name, budget, size, threads], None
                for run in variants(budget, threads):
                    clocks = [run(task, *one) for one in data]
                    if stock is None:
                        stock, score = clocks, f"{fmean(one.score for one in clocks):.1f}"
                    else:
                        gains = [own.score - theirs.score for own, theirs in zip(clocks, stock, strict=True)]
                        score = f"{fmean(gains):+.1f} ± {1.96 * stdev(gains) / math.sqrt(len(gains)):.1f}"
                    cells += [
                        score,
                        f"{fmean(one.seconds for one in clocks):.0f}",
                        f"{fmean(one.usd for one in clocks):.2f}",
                    ]
                print(*cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
