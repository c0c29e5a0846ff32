"""Test scores of demo selection and `optimize` on SmolLM2, beside a random set and random search with equal calls.

    python -m benchmarks.demos.real_model DATA [--methods select optimize retrieve] [--seeds 101 102 103 104]

DATA holds the files of `public_tasks`, and gets the model's answers. Three nodes run each method with its defaults.
Needs torch, safetensors and tokenizers, and about three CPU-minutes for each of the 16 problems.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import fmean, stdev

import meshnode
from benchmarks.demos import baselines, label_app
from benchmarks.demos.classifier import Classifier
from benchmarks.demos.public_tasks import LABELS, Problem, sample
from meshnode.core.logs import configure_logs
from tests.support.waiting import until

METHODS = ("select", "optimize", "retrieve")
SEEDS = (101, 102, 103, 104)  # development uses seeds from 0
T_95 = {1: 12.706, 2: 4.303, 3: 3.182, 5: 2.571, 7: 2.365, 11: 2.201, 15: 2.131, 30: 2.042}  # by degrees of freedom
TIMEOUT_S = 3600.0


class ModelServer:
    """Batches the waiting requests that have the same demos."""

    def __init__(self, model: Classifier) -> None:
        self.model, self.labels, self.idle = model, (), asyncio.Lock()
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
            answers = await asyncio.to_thread(
                self.model.classify, self.labels, demos, [one["text"] for one, _ in batch]
            )
            for (_, waiting), answer in zip(batch, answers, strict=True):
                waiting.write(answer.encode())
                waiting.close()


async def measure(node: meshnode.Node, server: ModelServer, problem: Problem, method: str) -> dict:
    model, options = server.model, {"seed": problem.seed, "task_timeout_s": TIMEOUT_S}
    server.labels, model.calls, model.tokens = problem.labels, 0, 0
    if method == "select":
        chosen = await node.demos.select("label", problem.train, **options)
        assert chosen.decided == "mesh", chosen.reason
        state, winner = {"demos": chosen.demos}, "fixed set"
    else:
        found = await node.optimize("label", problem.train, retrieve=method == "retrieve", **options)
        state, winner = found.state, next(kind for kind, one in found.kinds.items() if one.trial == found.best)
    async with server.idle:
        row = {"winner": winner, "calls": model.calls, "tokens": model.tokens}
    tested = await node.evaluate("label", problem.test, state=state, task_timeout_s=TIMEOUT_S)
    assert not tested.failed
    async with server.idle:
        row |= {"score": tested.score, "served": (model.tokens - row["tokens"]) / (model.calls - row["calls"])}
        row["set"] = await asyncio.to_thread(baselines.random_set, model, problem)
        row["search"] = await asyncio.to_thread(baselines.random_search, model, problem, row["calls"])
    print(problem.task, problem.seed, method, json.dumps(row), flush=True)
    return row


def paired(differences: list[float]) -> str:
    """Format a mean difference with its 95 % interval, and count its losses."""
    freedom = max(known for known in T_95 if known < len(differences))
    margin = T_95[freedom] * stdev(differences) / math.sqrt(len(differences))
    return f"{fmean(differences):+.1f} ± {margin:.1f}, loses {sum(one < -0.01 for one in differences)}"


def report(method: str, rows: list[dict]) -> str:
    gains = [paired([row["score"] - row[rival] for row in rows]) for rival in ("set", "search")]
    costs = [f"{fmean(row[name] for row in rows):,.0f}" for name in ("calls", "tokens", "served")]
    return " | ".join(["", method, f"{fmean(row['score'] for row in rows):.1f}", *gains, *costs, ""]).strip()


async def run(data: Path, methods: list[str], seeds: list[int]) -> None:
    server = ModelServer(Classifier(data / "answers.db"))
    problems = [sample(data, task, seed, server.model.token_of) for seed in seeds for task in LABELS]
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ.update({label_app.SOCKET: f"{folder}/model", "MESHNODE_RUNS": f"sqlite:///{folder}/runs.db"})
        stack.callback((await asyncio.start_unix_server(server.serve, f"{folder}/model", backlog=4096)).close)
        nodes: list[meshnode.Node] = []
        for name in "abc":
            seed = [one.ready["gossip"] for one in nodes[:1]]
            config = meshnode.Config(name=name, port=0, http=False, workers=1, seeds=seed, gossip_profile="wan")
            nodes.append(await stack.enter_async_context(meshnode.Node(config, app=f"{label_app.__name__}:app")))
        await until(lambda: sum(bool(one.slots) for one in nodes[0].members()) == len(nodes), "the workers")
        for method in methods:
            rows = [await measure(nodes[0], server, problem, method) for problem in problems]
            print(
                "| method | score | over a random set | over random search | calls | tokens | tokens per call served |"
            )
            print(report(method, rows), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    configure_logs("error")
    asyncio.run(run(options.data, options.methods, options.seeds))


if __name__ == "__main__":
    main()
