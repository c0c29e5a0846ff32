"""Compares GEPA variants and MIPROv2 on a simulated task: `python -m benchmarks.optimizers instructions`.

The optimizers are real, and the clock is virtual. There are 150 training and 100 validation examples, and GEPA's
"light" budget of 780 program runs. Scores are the expected accuracy on unseen examples. This shows
scheduling and selection, not how well a real model learns.

Our settings were chosen on seeds below 11,000. Runs start at seed 20,000.
"""
# ruff: noqa: ARG002 - the optimizers define these signatures

import argparse
import asyncio
import math
import random
from statistics import fmean, stdev

import gepa
from gepa.strategies.proposal_sampling import IndependentSampling

from benchmarks.optimizers.simulated_task import FIRST_INSTRUCTION, Task, tickets, topics_in
from benchmarks.optimizers.virtual_clock import SLOTS, Clock
from meshnode.evaluation.results import Row
from meshnode.optimization.demo_groups import group_demos
from meshnode.optimization.reflective import MINIBATCH, WIDTH
from meshnode.optimization.reflective.strategy import Gepa
from meshnode.optimization.reflective.wide_steps import BestNewChild, WideSampling
from meshnode.optimization.search_space import Candidate, Space, Trial, best_of

BUDGET = 780
DEMOS = 4  # as MIPROv2 has
TASKS = {
    "half of the reflections mislead": Task(),
    "a strong start, and reliable reflections": Task(unaided=0.75, with_demo=0.85, with_rule=0.97, insight=0.8),
}


class LibraryAdapter:
    """Connects the `gepa` library to the task, as DSPy does. It is also the callback and the logger."""

    def __init__(self, task, clock, *, is_concurrent):
        self.task, self.clock, self.is_concurrent = task, clock, is_concurrent
        self.announced = 0

    def evaluate(self, batch, candidate, capture_traces=False):
        return self.batch_evaluate([(candidate, batch)])[0]

    def batch_evaluate(self, items, **_):
        self.clock.run(sum(len(batch) for _, batch in items))
        results = []
        for candidate, batch in items:
            scores = [float(self.task.answer(candidate["text"], one["ticket"]) == one["answer"]) for one in batch]
            failed = [one["ticket"] if not score else "" for one, score in zip(batch, scores, strict=True)]
            results.append(gepa.EvaluationBatch(scores, scores, failed))
        return results

    def make_reflective_dataset(self, candidate, batch, components):
        self.announced += 1
        return {"text": [{"failed": ticket} for ticket in batch.trajectories]}

    def propose_new_texts(self, candidate, dataset, components):
        if self.announced:
            count = self.announced if self.is_concurrent else 1
            self.clock.reflect(count)
            self.announced -= count
        prompt = f"{candidate} {dataset}"
        return {"text": self.task.reflect(candidate["text"], topics_in(prompt), prompt)}

    def on_valset_evaluated(self, event):
        if event["is_best_program"]:
            self.clock.record(self.task.true_score(event["candidate"]["text"]))

    def log(self, message):
        pass


def library(options, *, is_concurrent=False, budget=BUDGET, slots=SLOTS):
    def run(task, train, validation, seed):
        clock = Clock(slots)
        adapter = LibraryAdapter(task, clock, is_concurrent=is_concurrent)
        hooks = {"adapter": adapter, "callbacks": [adapter], "logger": adapter, **options}
        gepa.optimize({"text": FIRST_INSTRUCTION}, train, validation, max_metric_calls=budget, seed=seed, **hooks)
        return clock

    return run


class SimulatedSideRuns:
    """Stands in for the mesh under `--strategy gepa`."""

    def __init__(self, task, clock):
        self.task, self.clock = task, clock

    async def instructions_of(self, state):
        return FIRST_INSTRUCTION

    def rows(self, state, examples):
        text, shown = prompt_of(state)
        rows = []
        for index, one in enumerate(examples):
            answer = self.task.answer(text, one["ticket"], shown)
            feedback = "Right." if answer == one["answer"] else f"Wrong: {one['ticket']}"
            rows.append(Row(index, float(answer == one["answer"]), {"answer": answer}, feedback=feedback))
        return rows

    async def evaluate(self, batches, *, traced):
        if traced and self.clock.calls >= BUDGET:
            raise TimeoutError
        self.clock.run(sum(len(examples) for _, examples in batches))
        return [self.rows(*batch) for batch in batches]

    async def reflect(self, reflections, model, fields):
        self.clock.reflect(len(reflections))
        failed = (" ".join(line for line in one.prompt.splitlines() if line.startswith("Wrong")) for one in reflections)
        return [
            self.task.reflect(one.instructions, topics_in(text), one.prompt)
            for one, text in zip(reflections, failed, strict=True)
        ]


def prompt_of(state):
    shown = {topic for demo in state.get("demos", ()) for topic in topics_in(demo["ticket"])}
    return state.get("instructions", FIRST_INSTRUCTION), shown


def strategy(demos):
    async def search(task, train, validation, seed):
        clock, done, candidates = Clock(), [], [Candidate({})]
        side_runs = SimulatedSideRuns(task, clock)
        groups = group_demos(train, demos) if demos else None
        searcher = Gepa(Space(demos=train, max_demos=demos, examples=validation, groups=groups), random.Random(seed))
        searcher.attach(side_runs)
        try:
            while candidates:
                clock.run(len(candidates) * len(validation))
                for candidate in candidates:
                    scores = {row.index: row.score for row in side_runs.rows(candidate.state, validation)}
                    summary = {"score": 100 * fmean(scores.values()), "examples": len(scores), "scores": scores}
                    done.append(Trial(number=len(done), candidate=candidate, **summary))
                clock.record(task.true_score(*prompt_of(best_of(done).candidate.state)))
                searcher.learn(done[-len(candidates) :])
                candidates = await searcher.propose()
        except TimeoutError:
            pass
        finally:
            searcher.close()
        return clock

    return lambda *arguments: asyncio.run(search(*arguments))


def mipro(*arguments):
    from benchmarks.optimizers.simulated_mipro import run_mipro

    return run_mipro(*arguments)


#: name -> (the optimizer, one in how many seeds it runs)
OPTIMIZERS = {
    "stock GEPA": (library({}), 1),
    "stock GEPA, 8 proposals a step": (library({"sampling_strategy": IndependentSampling(8)}), 1),
    "mesh.GEPA": (
        library(
            {
                "sampling_strategy": WideSampling(WIDTH, MINIBATCH, lambda: BUDGET, adapts=True),
                "selection_strategy": BestNewChild(),
            },
            is_concurrent=True,
        ),
        1,
    ),
    "--strategy gepa --demos 0": (strategy(0), 1),
    f"--strategy gepa --demos {DEMOS}": (strategy(DEMOS), 5),
    f"MIPROv2, light, {DEMOS} demos": (mipro, 30),
}


def needed(clocks, target, unit):
    """Return the least amount of a unit after which the mean score of the best programs so far reaches the target."""
    events = sorted((point[unit], run, point["score"]) for run, one in enumerate(clocks) for point in one.history)
    scores = [one.history[0]["score"] for one in clocks]
    for at, (amount, run, score) in enumerate(events):
        scores[run] = score
        if (at + 1 == len(events) or events[at + 1][0] > amount) and fmean(scores) >= target:
            return amount
    return None


def compare(task, seeds):
    print(f"{'':32}{'the whole budget':^55}{'to reach the score of stock GEPA':>35}")
    print(f"{'optimizer':32}seeds  score  against stock      s   runs  reflections      s  sooner   runs  reflections")
    stock = None
    for name, (run, every) in OPTIMIZERS.items():
        used = seeds[: max(2, len(seeds) // every)]
        clocks = [run(task, tickets("train", seed, 150), tickets("validation", seed, 100), seed) for seed in used]
        stock = stock or clocks
        gains = [own.score - theirs.score for own, theirs in zip(clocks, stock, strict=False)]
        seconds, calls, reflections = (fmean(getattr(one, unit) for one in clocks) for unit in Clock.UNITS)
        line = (
            f"{name:32}{len(used):5} {fmean(one.score for one in clocks):6.1f} {fmean(gains):+8.1f} ± "
            f"{1.96 * stdev(gains) / math.sqrt(len(gains)):3.1f} {seconds:6.1f} {calls:6.0f} {reflections:12.0f}"
        )
        if clocks is not stock:
            until = [needed(clocks, fmean(one.score for one in stock), unit) for unit in Clock.UNITS]
            if None in until:
                line += "   not within the budget"
            else:
                sooner = fmean(one.seconds for one in stock) / until[0]
                line += f" {until[0]:6.1f} {sooner:6.1f}x {until[1]:6} {until[2]:12}"
        print(line, flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use 30 seeds instead of 300")
    parser.add_argument("--first-seed", type=int, default=20_000)
    parser.add_argument("--data", help=argparse.SUPPRESS)
    options = parser.parse_args()
    for name, task in TASKS.items():
        print(f"\n{name}; the unchanged program scores {task.true_score(FIRST_INSTRUCTION):.1f}")
        compare(task, range(options.first_seed, options.first_seed + (30 if options.quick else 300)))


if __name__ == "__main__":
    main()
