"""Replays races and held-out tests on recorded per-example results, with the production code.

    python -m benchmarks.optimizers.racing [--quick] [--data DIRECTORY]

DIRECTORY may hold any *.jsonl files of github.com/all-the-noises/eval-arena (`model`, `example_id`, `pass1`), and
data/leaderboards.json of github.com/SWE-bench/swe-bench.github.io. Each model is a candidate. Two simulated matrices of
similar candidates, which is the hard case, are always included. Successive halving gets at least the race's calls.

calls    the share of exhaustive search's, including the winner's remaining examples
loss     the best candidate's score on the whole matrix, minus the chosen one's
covered  how often the 95 % interval holds the true value, after a race of 20 candidates on 100 examples
"""

import argparse
import json
import math
import random
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import fmean

from meshnode.evaluation.intervals import MeanInterval
from meshnode.evaluation.racing import Race, Rule, Step, drop_trailing, shuffled
from meshnode.evaluation.results import Row
from meshnode.optimization.pipeline.test import measure

Matrix = list[list[float]]  # by candidate and example
FIRST_SEED = 10_000  # the rule's constants were chosen on other orders of the examples


def simulated(candidates: int = 40, examples: int = 500) -> Matrix:
    """Return right-or-wrong results of candidates whose true scores have a standard deviation of about 5 points."""
    rng = random.Random(0)
    difficulties = [rng.gauss(0, 1.5) for _ in range(examples)]
    skills = [rng.gauss(0.5, 0.3) for _ in range(candidates)]
    return [[float(rng.random() < 1 / (1 + math.exp(hard - skill))) for hard in difficulties] for skill in skills]


def recorded(directory: Path) -> Iterator[tuple[str, Matrix]]:
    for path in sorted(directory.glob("*.jsonl")):
        scores: defaultdict[str, dict[str, float]] = defaultdict(dict)
        for row in map(json.loads, path.read_text().splitlines()):
            if "pass1" in row:
                scores[row["model"]][row["example_id"]] = float(row["pass1"])
        if scores:
            common = sorted(set.intersection(*map(set, scores.values())))
            yield path.stem, [[own[example] for example in common] for own in scores.values()]
    if (path := directory / "leaderboards.json").exists():
        board = next(one for one in json.loads(path.read_text())["leaderboards"] if one["name"] == "bash-only")
        matrix = []
        for model in board["results"]:
            row = [float(one["resolved"]) for _, one in sorted((model.get("per_instance_details") or {}).items())]
            if row and abs(100 * fmean(row) - model["resolved"]) < 1:  # one model's rows contradict its total
                matrix.append(row)
        yield "SWE-bench", matrix


def successive_halving(entrants, size: int, first: int) -> Step:
    """Start with `first` examples, then keep the better half and double the examples."""
    seen = min(len(one.scores) for one in entrants.values())
    ranked = sorted(entrants, key=lambda key: -sum(entrants[key].scores))
    kept = math.ceil(len(ranked) / 2) if 0 < seen < size else len(ranked)
    return Step(dict.fromkeys(ranked[:kept], 2 * seen or first), ranked[kept:])


def replay(matrix: Matrix, order: list[int], rule: Rule) -> tuple[int, int]:
    """Return the winner and the number of calls."""
    race, calls = Race(range(len(matrix)), len(order), rule), 0
    while wanted := race.wanted():
        for key, positions in wanted.items():
            race.add(key, [matrix[key][order[at]] for at in positions])
            calls += len(positions)
    return race.leader, calls


def print_races(name: str, matrix: Matrix, seeds: range) -> None:
    truth, size, cells = [100 * fmean(row) for row in matrix], len(matrix[0]), []
    raced = [replay(matrix, shuffled(size, seed), drop_trailing) for seed in seeds]
    halvings = [partial(successive_halving, first=first) for first in range(1, size + 1)]
    # The calls of halving do not depend on the scores.
    at = bisect_left(
        halvings, fmean(calls for _, calls in raced), key=lambda one: replay(matrix, list(range(size)), one)[1]
    )
    for runs in (raced, [replay(matrix, shuffled(size, seed), halvings[at]) for seed in seeds]):
        share = fmean(calls for _, calls in runs) / (len(matrix) * size)
        cells.append(f"{share:7.1%} {fmean(max(truth) - truth[winner] for winner, _ in runs):5.2f}")
    print(f"{name:18} {len(matrix):3} x {size:<4} {'   '.join(cells)}")


def print_coverage(name: str, matrix: Matrix, seeds: range) -> None:
    outcomes = []
    for seed in seeds:
        rng = random.Random(seed)
        field = rng.sample(matrix, min(20, len(matrix)))  # the first is the base
        scoring, test = (rng.choices(range(len(matrix[0])), k=100) for _ in range(2))
        best = field[replay(field, scoring, drop_trailing)[0]]
        rows = ({at: Row(at, own[example]) for at, example in enumerate(test)} for own in (field[0], best))
        found, naive = measure([{"n": at} for at in range(len(test))], *rows), MeanInterval()
        for at, example in enumerate(scoring):
            naive.add(bytes([at]), best[example])
        true, gain = 100 * fmean(best), 100 * (fmean(best) - fmean(field[0]))
        checks = ((found.interval, true), (found.difference_interval, gain), (naive.bounds(), true))
        errors = (found.score - true, 100 * fmean(best[example] for example in scoring) - true)
        outcomes.append([*(low <= value <= high for (low, high), value in checks), *errors])
    score, difference, selected, bias, selected_bias = map(fmean, zip(*outcomes, strict=True))
    print(f"{name:18} {score:7.0%} {bias:+5.1f}   {difference:10.0%}   {selected:7.0%} {selected_bias:+5.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use 10 seeds instead of 100")
    parser.add_argument("--data", type=Path, metavar="DIRECTORY")
    options = parser.parse_args()
    seeds = range(FIRST_SEED, FIRST_SEED + (10 if options.quick else 100))
    matrices = {
        **dict(recorded(options.data) if options.data else ()),
        "simulated": simulated(),
        "simulated, large": simulated(100, 872),
    }
    print(f"{len(seeds)} seeds; exhaustive search makes 100 % of the calls and loses nothing")
    print(f"{'':29} {'race':>13}   {'halving':>13}\n{'matrix':29} {'   '.join(['  calls  loss'] * 2)}")
    for name, matrix in matrices.items():
        print_races(name, matrix, seeds)
    print(f"\n{'':18} {'held-out':>13}   {'difference':>10}   {'scoring set':>13}")
    print(f"{'matrix':18} covered  bias      covered   covered  bias")
    for name, matrix in matrices.items():
        print_coverage(name, matrix, seeds)


if __name__ == "__main__":
    main()
