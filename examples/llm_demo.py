"""`make demo-llm`: three nodes make a real language model better at a task, and one of them is killed on the way.

1. Serve SmolLM2 with Ollama (ollama.py) if that is installed, and otherwise with llama.cpp (llama.py).
2. Start three nodes that offer the model and run the program in intents/app.py.
3. Submit a search for demos as a detached run, and kill the node that coordinates it after the first trial.
4. Print the held-out scores of the base and the result, and the mean of several random sets of demos. Exit with code 1
   unless the result beats the base.

The base scores low because of its constrained decoding, and a random set of demos can beat the result. So this shows a
search that survives a failure, not a gain from searching.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from pathlib import Path

import meshnode
from examples import llama, ollama
from examples.demo import isolated
from examples.intents import app as task
from examples.processes import Failed, Process, Processes, advances, wait_for_voters
from examples.report import Report
from meshnode.optimization.results import OptimizationResult

APP = "examples.intents.app:app"
NODES = ("node-1", "node-2", "node-3")
SEED = 0
RANDOM_SETS = 6
STALL_S = 900.0  # for one trial, or the held-out examples


def main() -> int:
    """Run the demo; return 0 if the model has improved."""
    return isolated(lambda directory, report: asyncio.run(_run(directory, report)))


async def _run(directory: Path, report: Report) -> int:
    server = llama if ollama.program() is None else ollama
    if reason := server.missing():
        raise Failed(f"{reason}, or run `make demo-llm`")
    train, dev, test = task.split(task.load(), SEED)
    report.llm_task(
        "Ollama" if server is ollama else "llama.cpp", task.labels_of(test), len(train), len(dev), len(test)
    )
    with Processes(directory) as processes:
        began = time.monotonic()
        nodes = await _start_mesh(processes, server.__name__)
        seed = nodes[0].ready["gossip"]
        report.mesh(len(nodes), time.monotonic() - began, seed)
        config = meshnode.Config(name="laptop", port=0, role="client", http=False, seeds=(seed,), app=APP, workers=0)
        async with meshnode.Node(config, app=task.app) as laptop:
            found = await _optimize_and_kill(laptop, nodes, task.Split(train, dev, test), report)
            scores = {  # the mesh's cache has their responses
                name: await laptop.evaluate(task.PROGRAM, test, metric="exact", state=state)
                for name, state in (("no demos", {}), ("the result", found.state))
            }
            rng, random_sets = random.Random(SEED), []
            for first in range(RANDOM_SETS):  # each gets a part of the examples, so that they cost no more than one set
                state, part = {"demos": rng.sample(train, task.DEMOS)}, test[first::RANDOM_SETS]
                random_sets.append(await laptop.evaluate(task.PROGRAM, part, metric="exact", state=state))
    assert found.held_out is not None
    report.llm_scores(scores, [one.score for one in random_sets], found.held_out, time.monotonic() - began)
    if any(result.failed for result in (*scores.values(), *random_sets)):
        raise Failed("some held-out examples have failed")
    if found.held_out.difference <= 0:
        raise Failed("the optimized program scores no higher")
    return 0


async def _start_mesh(processes: Processes, server_module: str) -> list[Process]:
    base = (await processes.start("server", [], module=server_module).wait_ready(180.0))["base"]
    common = ["start", "--port", "0", "--workers", "1", "--app", APP, "--model", f"{task.MODEL}={base}"]

    async def start(name: str, *flags: str) -> Process:
        node = processes.start(name, [*common, "--name", name, *flags])
        await node.wait_ready(120.0)
        return node

    first = await start(NODES[0])
    others = await asyncio.gather(*(start(name, "--seed", first.ready["gossip"]) for name in NODES[1:]))
    await wait_for_voters(first, len(NODES))
    return [first, *others]


async def _optimize_and_kill(
    laptop: meshnode.Node, nodes: list[Process], data: task.Split, report: Report
) -> OptimizationResult:
    # One candidate at a time, so that the server can reuse its prompt.
    run = await laptop.detached.optimize(
        task.PROGRAM,
        data.dev,
        train=data.train,
        test=data.test,
        metric="exact",
        max_demos=task.DEMOS,
        retrieve=True,
        max_trials=task.TRIALS,
        parallel=1,
    )
    report.submitted(run.id, (await run.progress()).copies)
    killed = None
    async for status in advances(run, STALL_S, poll_s=0.25):
        report.trial_done(status.done, status.total, status.score, status.owner)
        if killed is None:
            killed = next(node for node in nodes if node.name == status.owner)
            killed.kill()
            report.search_killed(killed.name, killed.popen.pid)
    found, status = await run.wait(), await run.progress()
    assert isinstance(found, OptimizationResult)
    if killed is None or status.owner == killed.name:
        raise Failed("the search ended before its coordinator was killed")
    return found


if __name__ == "__main__":
    sys.exit(main())
