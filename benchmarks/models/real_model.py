"""Held-out scores of SmolLM2 on Ollama: without demos, with random ones, with the first candidate, and after a search.

    python -m benchmarks.models.real_model [--seeds N] [--trials N] [--held-out N] [--clinc FILE]

The task is that of `make demo-llm`, and each seed splits its examples differently. FILE is data/data_small.json of
https://github.com/clinc/oos-eval, and replaces them: each seed draws six of its 150 intents. Needs `make llm`. A seed
takes about three CPU-minutes. The scores do not depend on the machine's load.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import sys
import tempfile
from pathlib import Path
from statistics import fmean

import meshnode
from examples import llama, ollama
from examples.intents import app as task
from meshnode.core.logs import configure_logs

INTENTS = 6
METHODS = ("no demos", "random demos", "first candidate", "search")


def clinc_examples(file: Path, seed: int) -> list[dict[str, str]]:
    """Return the test examples of six intents."""
    examples = [{"text": text, "answer": intent} for text, intent in json.loads(file.read_text())["test"]]
    intents = random.Random(seed).sample(task.labels_of(examples), INTENTS)
    return [example for example in examples if example["answer"] in intents]


async def measure(base: str, examples: list[dict[str, str]], seed: int, trials: int, held_out: int) -> list[float]:
    """Print and return the score of each of `METHODS`."""
    os.environ["INTENTS"] = ",".join(task.labels_of(examples))
    train, dev, test = task.split(examples, seed)
    test = test[:held_out]
    config = meshnode.Config(
        port=0, http=False, workers=1, app="examples.intents.app:app", model_urls={task.MODEL: base}
    )
    async with meshnode.Node(config) as node:
        found = await node.optimize(
            task.PROGRAM,
            dev,
            train=train,
            test=test,
            metric="exact",
            max_demos=task.DEMOS,
            max_trials=trials,
            parallel=1,
            seed=seed,
        )
        assert found.held_out is not None
        assert not found.held_out.failed
        scores = [found.held_out.base_score]
        for state in ({"demos": random.Random(seed).sample(train, task.DEMOS)}, found.trials[1].candidate.state):
            result = await node.evaluate(task.PROGRAM, test, metric="exact", state=state)
            assert not result.failed
            scores.append(result.score)
    scores.append(found.held_out.score)
    low, high = found.held_out.difference_interval
    figures = ", ".join(f"{method} {score:.1f}" for method, score in zip(METHODS, scores, strict=True))
    print(f"seed {seed}: {figures}; gain {low:+.1f} to {high:+.1f}; trial {found.best} won; {os.environ['INTENTS']}")
    print("  on the scoring set:", *(f"{one.score:.1f}{' (dropped)' * one.dropped}" for one in found.trials))
    return scores


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seeds", type=int, default=3, help="how many seeds; the first is the demo's [3]")
    parser.add_argument("--trials", type=int, default=task.TRIALS, help=f"of each search, at least 2 [{task.TRIALS}]")
    parser.add_argument("--held-out", type=int, default=60, help="test examples, at most 60 [60]")
    parser.add_argument("--clinc", type=Path, metavar="FILE", help="use CLINC150 instead of the demo's examples")
    options = parser.parse_args()
    if reason := ollama.missing():
        sys.exit(reason)
    configure_logs("error")
    with tempfile.TemporaryDirectory() as home, ollama.running(Path(home), llama.free_port()) as base:
        os.environ["MESHNODE_RUNS"] = f"sqlite:///{home}/runs.db"
        rows = []
        for seed in range(options.seeds):
            examples = clinc_examples(options.clinc, seed) if options.clinc else task.load()
            rows.append(asyncio.run(measure(base, examples, seed, options.trials, options.held_out)))
    means = map(fmean, zip(*rows, strict=True))
    print("mean: " + ", ".join(f"{method} {mean:.1f}" for method, mean in zip(METHODS, means, strict=True)))


if __name__ == "__main__":
    main()
