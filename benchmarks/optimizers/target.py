"""Replays `optimize --target` on the recorded results and costs of 24 models on SWE-bench.

    python -m benchmarks.optimizers.target --data DIRECTORY

DIRECTORY holds leaderboards.json: `data/leaderboards.json` of SWE-bench/swe-bench.github.io at f1176b6 (CC BY-NC 4.0).
Each replay shuffles the 500 examples. A model meets a target if its score on all 500 does. The alternatives are to run
everything, and to run the models in full from the cheapest up, with their costs known in advance.

A second table checks the verdict against true scores. Its searches have 20 simulated candidates, and see only a sample.
"""

import argparse
import json
import random
from functools import partial
from pathlib import Path
from statistics import fmean

from meshnode.evaluation.racing import Race, drop_trailing, shuffled
from meshnode.optimization.cost_rules import cheapest_on_target
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.optimization.verdict import Evidence, Measured, RaceAgain, verdict

TARGETS = (30, 40, 50, 55, 60, 62, 65, 67, 70, 72, 74, 80)
FIRST_SEED = 1000  # the rule's constants were chosen on lower seeds


def load(path):
    """Return each model's (score, cost) by example. Leaves out one whose rows contradict its total."""
    board = next(one for one in json.loads(path.read_text())["leaderboards"] if one["name"] == "bash-only")
    return {
        one["name"]: [(float(row["resolved"]), row["cost"]) for _, row in sorted(one["per_instance_details"].items())]
        for one in board["results"]
        if one.get("per_instance_details") and "3.7 Sonnet" not in one["name"]
    }


def replay(models, target, seed):
    """Return the chosen model and the dollars spent."""
    size = len(next(iter(models.values())))
    race, order, spent = Race(models, size, partial(cheapest_on_target, target=target / 100)), shuffled(size, seed), 0
    while wanted := race.wanted():
        for name, positions in wanted.items():
            scores, costs = zip(*(models[name][order[at]] for at in positions), strict=True)
            race.add(name, scores, costs)
            spent += sum(costs)
    return race.leader, spent


def verdicts(cheap, size, seed, target=85, dear=97):
    """Return the true score of the candidate that meets the target before the test, and after it; None if none does."""
    rng, truth = random.Random(seed), {"cheap": cheap, "dear": dear}
    models = ["dear" if number % 2 else "cheap" for number in range(20)]
    costs = [(17 if model == "dear" else 1) * rng.uniform(1, 3) for model in models]  # demos add to the prompt

    def scores(number, count):
        return [float(100 * rng.random() < truth[models[number]]) for _ in range(count)]

    race = Race(range(len(models)), size, partial(cheapest_on_target, target=target / 100))
    while wanted := race.wanted():
        for number, positions in wanted.items():
            race.add(number, scores(number, len(positions)), [costs[number]] * len(positions))

    def trial_of(number, seen, **fields):
        fields |= {"score": 100 * fmean(seen), "examples": len(seen), "cost_usd": costs[number] * len(seen)}
        candidate = Candidate({"mesh_model": models[number], "instructions": str(number)})
        return Trial(number=number, candidate=candidate, scores=dict(enumerate(seen)), **fields)

    def winner_of(numbers):
        again = Race(numbers, size, drop_trailing)
        while wanted := again.wanted():
            for number, positions in wanted.items():
                again.add(number, scores(number, len(positions)), [costs[number]] * len(positions))
        seen = again.entrant(again.leader).scores
        return trial_of(again.leader, [*seen, *scores(again.leader, size - len(seen))])

    trials = [trial_of(number, race.entrant(number).scores, dropped=True) for number in range(len(models))]
    leading = race.entrant(race.leader).scores
    trials[race.leader] = trial_of(race.leader, leading, meets_target=100 * fmean(leading) >= target)
    evidence = Evidence()
    while (wanted := verdict(trials, target, evidence).wanted) is not None:
        if isinstance(wanted, RaceAgain):
            evidence.winners[wanted] = winner_of(wanted.numbers)
        else:
            evidence.tests[wanted.number] = Measured(scores(wanted.number, size // 2))
    chosen = (verdict(trials, target, known).best for known in (None, evidence))
    return [truth[models[one.number]] if one.meets_target else None for one in chosen]


def print_verdicts(replays):
    print(f"target 85; the dear model scores 97; {replays} searches each")
    print("cheap model  scored  tested  falsely met: before the test   after  chose the cheap model  not confirmed")
    for cheap in (79, 83, 90, 95):
        for size in (50, 200):
            before, after = zip(*(verdicts(cheap, size, FIRST_SEED + seed) for seed in range(replays)), strict=True)
            wrong = [fmean(one is not None and one < 85 for one in found) for found in (before, after)]
            shares = f"{after.count(cheap) / replays:22.1%} {after.count(None) / replays:14.1%}"
            print(f"{cheap:11} {size:7} {size // 2:7} {wrong[0]:29.1%} {wrong[1]:7.1%} {shares}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use few seeds")
    parser.add_argument("--data", metavar="DIRECTORY", type=Path)
    options = parser.parse_args()
    print_verdicts(20 if options.quick else 200)
    if options.data is None or (path := next(options.data.rglob("leaderboards.json"), None)) is None:
        print("skipped: --data has no leaderboards.json")
        return
    models, replays = load(path), 20 if options.quick else 200
    score = {name: round(100 * fmean(one for one, _ in rows), 6) for name, rows in models.items()}
    cost = {name: sum(one for _, one in rows) for name, rows in models.items()}
    total = sum(cost.values())
    print(f"{len(models)} models, {total:,.0f} USD to run everything, {replays} replays for each target")
    print("target  spent: mean   worst  in full, cheapest up  met the target  chose the cheapest  cost of its choice")
    for target in TARGETS:
        chosen, spent = zip(*(replay(models, target, FIRST_SEED + seed) for seed in range(replays)), strict=True)
        cheapest = min((cost[name] for name in models if score[name] >= target), default=None)
        in_order = sum(one for one in cost.values() if cheapest is None or one <= cheapest)
        line = f"{target:6} {fmean(spent) / total:12.1%} {max(spent) / total:7.1%} {in_order / total:21.1%}"
        if cheapest is None:
            loss = max(score.values()) - fmean(score[name] for name in chosen)
            print(f"{line}  no model meets it; the choice is {loss:.2f} points below the best")
        else:
            met, exact = fmean(score[name] >= target for name in chosen), fmean(cost[n] == cheapest for n in chosen)
            print(f"{line} {met:15.1%} {exact:19.1%} {fmean(cost[name] for name in chosen) / cheapest:18.2f}x")


if __name__ == "__main__":
    main()
