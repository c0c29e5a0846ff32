"""Test scores of `demos.select(k="auto")` on SmolLM2-360M, beside three of DSPy's optimizers.

    python -m benchmarks.demos.auto_size DATA [--tasks trec clinc40] [--seeds 201 202] [--methods none auto]

They are its default random search, `LabeledFewShot` and `KNNFewShot`. DATA is as for `real_model`. Each method returns
a DSPy program, and all are tested with the same prompt, decoding and metric. Needs torch, transformers, safetensors
and tokenizers<1, and one to two CPU-hours for each seed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean

import dspy
from dspy.utils.exceptions import AdapterParseError

from benchmarks.demos import label_app
from benchmarks.demos.baselines import VALIDATION, K
from benchmarks.demos.dspy_peers import knn_few_shot
from benchmarks.demos.plain_prompt import SIGNATURE, PlainPrompt, dspy_examples
from benchmarks.demos.public_tasks import INSTRUCTIONS, LABELS, MANY_LABELS, Example, Problem, sample
from benchmarks.demos.real_model import TIMEOUT_S, ModelServer, cells, means, paired, serving, three_nodes
from benchmarks.demos.small_model import SmallModel
from meshnode.core.logs import configure_logs
from meshnode.evaluation.metrics import exact

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TASKS = (*LABELS, *MANY_LABELS, *INSTRUCTIONS)
SEEDS = (202,)
TRAIN = 160
TEST = 100
LABELED_DEMOS = 64

Row = dict[str, float]
Method = Callable[[Problem], Awaitable[dspy.Predict]]


async def no_demos(_problem: Problem) -> dspy.Predict:
    return dspy.Predict(SIGNATURE)


async def random_search(problem: Problem) -> dspy.Predict:
    def metric(example: dspy.Example, prediction: dspy.Prediction, _trace: object = None) -> float:
        return exact(example.toDict(), prediction.toDict())

    def search() -> dspy.Predict:
        train = dspy_examples(problem.train)
        # The threads do not change the result. They let the server batch a whole validation set.
        optimizer = dspy.BootstrapFewShotWithRandomSearch(metric, num_threads=VALIDATION)
        return optimizer.compile(dspy.Predict(SIGNATURE), trainset=train[VALIDATION:], valset=train[:VALIDATION])

    return await asyncio.to_thread(search)


async def labeled_few_shot(problem: Problem) -> dspy.Predict:
    return dspy.LabeledFewShot(k=LABELED_DEMOS).compile(dspy.Predict(SIGNATURE), trainset=dspy_examples(problem.train))


async def nearest(problem: Problem) -> dspy.Predict:
    return knn_few_shot(dspy_examples(problem.train))


async def auto(problem: Problem) -> dspy.Predict:
    async with three_nodes() as node:
        chosen = await node.demos.select("label", problem.train, k="auto", seed=problem.seed, task_timeout_s=TIMEOUT_S)
    assert chosen.decided == "mesh", chosen.reason
    program = dspy.Predict(SIGNATURE)
    program.demos = dspy_examples(chosen.demos)
    return program


METHODS = {"none": no_demos, "search": random_search, "labeled": labeled_few_shot, "knn": nearest, "auto": auto}


def accuracy(program: dspy.Predict, problem: Problem) -> float:
    def score(example: Example) -> float:
        try:
            return exact(example, program(text=example["text"]).toDict())
        except AdapterParseError:
            return 0.0

    with ThreadPoolExecutor(len(problem.test)) as pool:  # so that the server can batch the requests
        return 100 * fmean(pool.map(score, problem.test))


async def measure(server: ModelServer, problem: Problem, name: str, method: Method) -> Row:
    """Return the test score, the calls and prompt tokens of the search, and the prompt tokens of each later call."""
    model = server.model
    server.problem = problem
    model.calls = model.tokens = 0
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        program = await method(problem)
        async with server.idle:
            row: Row = {"calls": model.calls, "tokens": model.tokens}
        row["score"] = await asyncio.to_thread(accuracy, program, problem)
    row["demos"] = K if name == "knn" else len(program.demos)
    row["served"] = (model.tokens - row["tokens"]) / len(problem.test)
    print(problem.task, problem.seed, name, json.dumps(row), flush=True)
    return row


def report(rows: dict[str, dict[str, list[Row]]]) -> None:
    """Print each task's means over its seeds, and the paired differences across the tasks."""
    for method, rows_by_task in rows.items():
        for name in ("score", "demos", "calls", "tokens", "served"):
            print(f"{method}, {name}: {cells(means(rows_by_task, name))}")
    ours = means(rows.get("auto", {}), "score")
    if len(ours) < 2:
        return
    for rival, rows_by_task in rows.items():
        if rival != "auto":
            theirs = means(rows_by_task, "score")
            print(f"auto over {rival}: {paired([ours[task] - theirs[task] for task in ours])}")


async def run(data: Path, tasks: Sequence[str], seeds: Sequence[int], methods: Sequence[str], test: int) -> None:
    server = ModelServer(SmallModel(data / "answers.db", MODEL))
    adapter = PlainPrompt(lambda demos, text: asyncio.run(label_app.complete(demos, text)))
    dspy.configure(lm=dspy.BaseLM("smollm2"), adapter=adapter)
    problems = [sample(data, task, seed, server.model.token_of, TRAIN) for seed in seeds for task in tasks]
    rows: dict[str, dict[str, list[Row]]] = {method: defaultdict(list) for method in methods}
    async with serving(server):
        for problem in (one._replace(test=one.test[:test]) for one in problems):
            for method in methods:
                rows[method][problem.task].append(await measure(server, problem, method, METHODS[method]))
    report(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--test", type=int, default=TEST, help="test examples to use")
    options = parser.parse_args()
    configure_logs("error")
    asyncio.run(run(options.data, options.tasks, options.seeds, options.methods, options.test))


if __name__ == "__main__":
    main()
