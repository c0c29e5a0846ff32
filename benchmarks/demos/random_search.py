"""Demo selection against random search at equal program runs, counted on all nodes together. Paired by seed.

Random search draws sets of k examples, scores each on the same validation examples, and takes the best. It gets the
better of two validation sizes in hindsight. The tasks:

    docstrings   the embedded model, which copies the answer of the demo with the most similar words
    banking77    the same model; needs DIRECTORY/banking77/train.csv from PolyAI-LDN/task-specific-datasets
    clinc150     the same model; needs DIRECTORY/clinc150/data_full.json from clinc/oos-eval
    hidden       a stub for which words mean nothing: each demo changes the chance of success by a hidden amount
"""

from __future__ import annotations

import asyncio
import csv
import json
import random
import statistics
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.demos.drive import run_round, task_of
from benchmarks.demos.study import interval, percent, signed
from benchmarks.demos.task import Model, embedded, split
from examples.docstrings import Example
from tests.meshnode.optimization.demos.in_process import keys_of

FILES = {"banking77": "banking77/train.csv", "clinc150": "clinc150/data_full.json"}
TEST_EXAMPLES = 1000
HEADER = (
    "| task | examples | k | nodes | runs | demo selection | random search | difference |\n"
    "|---|---|---|---|---|---|---|---|"
)


class Setting(NamedTuple):
    """One row of the table."""

    task: str
    examples: int
    k: int
    nodes: int


SETTINGS = (
    Setting("docstrings", 60, 4, 4),
    Setting("docstrings", 995, 8, 4),
    Setting("banking77", 1000, 32, 4),
    Setting("clinc150", 1000, 8, 4),
    Setting("hidden", 995, 8, 4),
    Setting("docstrings", 995, 8, 2),
)


def hidden(demos: Sequence[Example]) -> Callable[[Example], bool]:
    """Return the stub model. An example has a fixed difficulty, which a set's noise shifts in one run of five."""
    texts = "".join(demo["docstring"] for demo in demos)
    chance = 0.6 + sum(random.Random(demo["docstring"]).gauss(0, 0.015) for demo in demos)

    def is_right(example: Example) -> bool:
        noise = zlib.crc32((example["docstring"] + texts).encode())
        return (noise if noise % 5 == 0 else zlib.crc32(example["docstring"].encode())) / 2**32 < chance

    return is_right


def run_seed(seed: int, setting: Setting, data: Path | None) -> tuple[int, float, list[float]]:
    """Return the runs, the test score of demo selection, and that of random search for each validation size."""
    train, test = _examples(setting, seed, data)
    model = hidden if setting.task == "hidden" else embedded
    held = asyncio.run(run_round(task_of(f"search{seed}", train), keys_of(seed, setting.nodes), setting.k, model=model))
    sizes = (min(256, len(train) // 4), min(100, len(train) // 2))
    found = [random_search(train, setting.k, held.runs, size, model, seed) for size in sizes]
    ours, *theirs = (statistics.mean(map(model(demos), test)) for demos in (held.chosen.demos, *found))
    return held.runs, ours, theirs


def random_search(train: Sequence[Example], k: int, runs: int, size: int, model: Model, seed: int) -> list[Example]:
    """Return the best of as many random sets as the runs allow, each scored on `size` examples."""
    rng = random.Random(f"random search {seed}")
    sets = (rng.sample(train[size:], k) for _ in range(-(-runs // size)))
    return max(sets, key=lambda demos: sum(map(model(demos), train[:size])))


def is_available(setting: Setting, data: Path | None) -> bool:
    """Return whether the task's file is there, if it needs one."""
    return setting.task not in FILES or (data is not None and (data / FILES[setting.task]).exists())


def row(setting: Setting, seeds: Sequence[tuple[int, float, list[float]]]) -> str:
    """A row of the table in Markdown."""
    runs, ours, by_size = zip(*seeds, strict=True)
    theirs = max(zip(*by_size, strict=True), key=sum)
    difference = signed(one - other for one, other in zip(ours, theirs, strict=True))
    cells = (*setting, f"{statistics.mean(runs):,.0f}", percent(interval(ours)), percent(interval(theirs)), difference)
    return f"| {' | '.join(map(str, cells))} |"


def _examples(setting: Setting, seed: int, data: Path | None) -> tuple[list[Example], list[Example]]:
    if data is None or setting.task not in FILES:
        train, test = split(seed)
        return train[: setting.examples], test
    with (data / FILES[setting.task]).open(newline="", encoding="utf-8") as file:
        pairs = json.load(file)["train"] if setting.task == "clinc150" else list(csv.reader(file))[1:]
    drawn = random.Random(seed).sample(pairs, setting.examples + TEST_EXAMPLES)
    examples = [{"docstring": text, "answer": label} for text, label in drawn]
    return examples[: setting.examples], examples[setting.examples :]
