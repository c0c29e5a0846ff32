"""Test scores of the 64 demos that `-k auto` starts from, beside those of 0.8.0 and DSPy's `LabeledFewShot(k=64)`.

    python -m benchmarks.demos.list_order DATA [--tasks trec] [--seeds 301] [--train 160 1000]
    python -m benchmarks.demos.list_order DATA --time

The lists come from the selection's own code, after it has set its test and scoring examples aside. The model, DATA and
the packages are those of `auto_size`. Needs about ten CPU-minutes for each seed and size.
--time: only time the split and the ordering of 10,000 examples.
"""

from __future__ import annotations

import argparse
import random
import timeit
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import fmean, median

import dspy

from benchmarks.demos.auto_size import LABELED_DEMOS, MODEL, TASKS, TEST
from benchmarks.demos.baselines import accuracy
from benchmarks.demos.plain_prompt import SIGNATURE, dspy_examples, plain_examples
from benchmarks.demos.public_tasks import Example, read_rows, sample
from benchmarks.demos.real_model import cells, paired
from benchmarks.demos.small_model import SmallModel
from meshnode.core.serialization import pack
from meshnode.optimization import ladder
from meshnode.optimization.demo_fields import DemoFields
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.demo_list import demo_list
from meshnode.optimization.demos.round_data import RoundData
from meshnode.optimization.demos.round_spec import FIRST_VERSION, RoundSpec
from meshnode.optimization.options import TEST_SHARE
from meshnode.optimization.pipeline.split_by_inputs import Inputs, take_test
from meshnode.optimization.pipeline.test import held_out_count
from meshnode.optimization.search_space import SEARCH_VERSION
from meshnode.optimization.search_versions import rules_of

SEEDS = {160: (311, 312), 1000: (301, 302)}  # by the most training examples
TIMED_EXAMPLES = 10_000
ROUNDS = 5


def selection_list(version: int, examples: Sequence[Example], seed: int) -> list[Example]:
    inputs = Inputs(["text"])
    if rules_of(version).groups_copies:
        inputs = inputs.with_copies(examples)
    train, _ = take_test(examples, inputs, TEST_SHARE, held_out_count(len(examples), TEST_SHARE), ())
    options = {"seed": seed, "inputs": ("text",), "is_upgraded": True, "is_auto": True, "version": version}
    data = RoundData(RoundSpec("", "label", "exact", pack(train), 0.0, **options), ladder.TOP)
    return ladder.shuffled_rungs(data.sources, random.Random(seed))


def labeled_few_shot(examples: Sequence[Example], _seed: int) -> list[Example]:
    program = dspy.LabeledFewShot(k=LABELED_DEMOS).compile(dspy.Predict(SIGNATURE), trainset=dspy_examples(examples))
    return plain_examples(program.demos)


METHODS = {
    "labeled": labeled_few_shot,
    "earlier": partial(selection_list, FIRST_VERSION),
    "list": partial(selection_list, SEARCH_VERSION),
}


def compare(data: Path, model: SmallModel, tasks: Sequence[str], seeds: Sequence[int], train: int) -> None:
    scores = {method: defaultdict(list) for method in METHODS}
    for seed in seeds:
        for task in tasks:
            problem = sample(data, task, seed, model.token_of, train)
            for method, choose in METHODS.items():
                score = accuracy(model, problem, choose(problem.train, seed), problem.test[:TEST])
                scores[method][task].append(score)
                print(task, seed, len(problem.train), method, score, flush=True)
    means = {method: {task: fmean(own) for task, own in scores[method].items()} for method in METHODS}
    for method in METHODS:
        print(f"{train}, {method}: {cells(means[method])}")
        if method != "list" and len(tasks) > 1:
            print(f"list over {method}: {paired([means['list'][task] - means[method][task] for task in tasks])}")


def order(examples: Sequence[Example]) -> list[int]:
    return demo_list(examples, DemoLabels(examples, DemoFields(["text"], ["answer"])), ladder.TOP)


def time_lists(data: Path) -> None:
    """Time short texts with labels, and passages of ten sentences with free answers."""
    rng = random.Random(0)
    intents = rng.sample(list(read_rows(data, "clinc")), TIMED_EXAMPLES)
    sentences = [text for text, _ in read_rows(data, "sst")]
    passages = [(" ".join(rng.sample(sentences, 10)), rng.choice(sentences)) for _ in range(TIMED_EXAMPLES)]
    for name, rows in (("intents", intents), ("passages", passages)):
        examples = [{"text": text, "answer": answer} for text, answer in rows]
        steps = {
            "ordering": partial(order, examples),
            "with the splits": partial(selection_list, SEARCH_VERSION, examples, 0),
            "the same in 0.8.0": partial(selection_list, FIRST_VERSION, examples, 0),
        }
        for step, work in steps.items():
            seconds = timeit.repeat(work, "import gc; gc.enable()", number=1, repeat=ROUNDS)
            print(f"{name}, {step}: {median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--train", nargs="+", type=int, default=list(SEEDS), help="the most training examples")
    parser.add_argument("--time", action="store_true")
    options = parser.parse_args()
    if options.time:
        time_lists(options.data)
        return
    model = SmallModel(options.data / "answers.db", MODEL)
    for train in options.train:
        compare(options.data, model, options.tasks, options.seeds or SEEDS.get(train, SEEDS[1000]), train)


if __name__ == "__main__":
    main()
