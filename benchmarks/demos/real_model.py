"""Test scores of demo selection and the optimizer on SmolLM2, beside no demos, a random set and random search.

    python -m benchmarks.demos.real_model DATA [--tasks disfl snips] [--seeds 101 102] [--test 100]

DATA holds the files of `public_tasks`, and gets the model's answers. Three nodes run each method with its defaults, the
optimizer with those of `Optimize(retrieve=True)`. Random search gets at least the calls of the method that it is
compared with. Intervals are across tasks, because the seeds of a task share its peculiarities.
Needs torch, safetensors and tokenizers<1, and several CPU-minutes for each task and seed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from statistics import fmean, stdev
from types import ModuleType

import meshnode
from benchmarks.demos import baselines, label_app
from benchmarks.demos.public_tasks import TASKS, TEST, Problem, sample
from benchmarks.demos.small_model import SmallModel
from meshnode.core.logs import configure_logs
from meshnode.optimization.pipeline.test import is_worse
from tests.support.waiting import until

METHODS = ("select", "optimize")
RIVALS = {"none": "no demos", "set": "a random set", "search": "random search"}
SEEDS = (101, 102, 103, 104)  # development uses seeds from 0
T_95 = {1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447}  # by degrees of freedom
TIMEOUT_S = 3600.0


class ModelServer:
    """Batches the waiting requests that have the same demos."""

    def __init__(self, model: SmallModel) -> None:
        self.model, self.problem, self.idle = model, None, asyncio.Lock()
        self._queue: list[tuple[dict, asyncio.StreamWriter]] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if request := await reader.read():
            self._queue.append((json.loads(request), writer))
        async with self.idle:
            if not self._queue:
                return
            demos = self._queue[0][0]["demos"]
            batch = [one for one in self._queue if one[0]["demos"] == demos]
            self._queue = [one for one in self._queue if one not in batch]
            answers = await asyncio.to_thread(self.model.answer, self.problem, demos, [one["text"] for one, _ in batch])
            for (_, waiting), answer in zip(batch, answers, strict=True):
                waiting.write(answer.encode())
                waiting.close()


@asynccontextmanager
async def serving(server: ModelServer) -> AsyncIterator[None]:
    """Serve the model to `label_app`, in this process and in the workers that it starts later."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ[label_app.SOCKET] = f"{folder}/model"
        with closing(await asyncio.start_unix_server(server.serve, f"{folder}/model", backlog=4096)):
            yield


@asynccontextmanager
async def three_nodes(module: ModuleType = label_app) -> AsyncIterator[meshnode.Node]:
    """Run a module's app on three nodes, and yield the first."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["MESHNODE_RUNS"] = f"sqlite:///{folder}/runs.db"
        nodes: list[meshnode.Node] = []
        for name in "abc":
            seed = [one.ready["gossip"] for one in nodes[:1]]
            config = meshnode.Config(name=name, port=0, http=False, workers=1, seeds=seed, gossip_profile="wan")
            nodes.append(await stack.enter_async_context(meshnode.Node(config, app=f"{module.__name__}:app")))
        await until(lambda: sum(bool(one.slots) for one in nodes[0].members()) == len(nodes), "the workers")
        yield nodes[0]


async def measure(node: meshnode.Node, server: ModelServer, problem: Problem, method: str) -> dict:
    model, options = server.model, {"seed": problem.seed, "task_timeout_s": TIMEOUT_S}
    server.problem, model.calls, model.tokens = problem, 0, 0
    if method == "select":
        chosen = await node.demos.select("label", problem.train, **options)
        assert chosen.decided == "mesh", chosen.reason
        state, winner = {"demos": chosen.demos}, "fixed set"
    else:
        found = await node.optimize("label", problem.train, strategy="bootstrap", retrieve=True, **options)
        state, winner = found.state, next(kind for kind, one in found.kinds.items() if one.trial == found.best)
        if is_worse(found.held_out):  # `Optimize` then keeps the base
            state, winner = {}, "base"
    async with server.idle:
        row = {"winner": winner, "calls": model.calls, "tokens": model.tokens}
    tested = await node.evaluate("label", problem.test, state=state, task_timeout_s=TIMEOUT_S)
    assert not tested.failed
    async with server.idle:
        row |= {"score": tested.score, "served": (model.tokens - row["tokens"]) / (model.calls - row["calls"])}
        row["none"] = await asyncio.to_thread(baselines.accuracy, model, problem, [], problem.test)
        row["set"] = await asyncio.to_thread(baselines.random_set, model, problem)
        row["search"] = await asyncio.to_thread(baselines.random_search, model, problem, row["calls"])
    print(problem.task, problem.seed, method, json.dumps(row), flush=True)
    return row


def paired(differences: list[float]) -> str:
    """Format a mean difference with its 95 % interval, and count its losses."""
    margin = T_95[len(differences) - 1] * stdev(differences) / math.sqrt(len(differences))
    return f"{fmean(differences):+.1f} ± {margin:.1f}, loses {sum(one < -0.01 for one in differences)}"


def means(rows_by_task: dict[str, list[dict]], name: str) -> dict[str, float]:
    """Average a column over the seeds of each task."""
    return {task: fmean(row[name] for row in rows) for task, rows in rows_by_task.items()}


def cells(by_task: dict[str, float]) -> str:
    listed = ", ".join(f"{task} {value:.1f}" for task, value in by_task.items())
    return f"{listed}; mean {fmean(by_task.values()):.1f}"


def report(method: str, rows_by_task: dict[str, list[dict]]) -> None:
    """Print each task's means over its seeds, and the paired differences across the tasks."""
    for name in ("score", *RIVALS, "calls", "tokens", "served"):
        print(f"{method}, {RIVALS.get(name, name)}: {cells(means(rows_by_task, name))}")
    for rival, title in RIVALS.items() if len(rows_by_task) > 1 else ():
        gains = [fmean(row["score"] - row[rival] for row in rows) for rows in rows_by_task.values()]
        print(f"{method} over {title}: {paired(gains)}")


async def run(data: Path, tasks: list[str], seeds: list[int], test: int) -> None:
    server = ModelServer(SmallModel(data / "answers.db"))
    problems = [sample(data, task, seed, server.model.token_of) for seed in seeds for task in tasks]
    rows: dict[str, dict[str, list[dict]]] = {method: {task: [] for task in tasks} for method in METHODS}
    async with serving(server), three_nodes() as node:
        for problem in (one._replace(test=one.test[:test]) for one in problems):
            for method in METHODS:
                rows[method][problem.task].append(await measure(node, server, problem, method))
    for method in METHODS:
        report(method, rows[method])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--test", type=int, default=TEST, help="test examples to use")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    configure_logs("error")
    asyncio.run(run(options.data, options.tasks, options.seeds, options.test))


if __name__ == "__main__":
    main()
