"""Test scores of `demos.select(k="auto")` in DSPy's own prompt format, beside `LabeledFewShot` with 16 and 64 demos.

    python -m benchmarks.demos.default_adapter DATA [--tasks trec] [--methods labeled16 auto]

DSPy's default adapter calls SmolLM2-360M through a chat API. Nothing constrains the model's output, and a call that
DSPy cannot parse scores 0. DATA and the packages are as for `real_model`. Needs about 40 CPU-minutes for each task.
"""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import dspy

from benchmarks.demos import adapter_app, label_app
from benchmarks.demos.auto_size import MODEL, TEST, TRAIN, measure
from benchmarks.demos.plain_prompt import dspy_examples
from benchmarks.demos.public_tasks import Problem, sample
from benchmarks.demos.real_model import TIMEOUT_S, ModelServer, serving, three_nodes
from benchmarks.demos.small_model import ChatModel
from meshnode.core.logs import configure_logs
from tests.meshnode.models.stub import Stub, completion

TASKS = ("clinc", "trec", "snips")
SEED = 301


async def labeled_few_shot(count: int, problem: Problem) -> dspy.Predict:
    return dspy.LabeledFewShot(k=count).compile(adapter_app.program(), trainset=dspy_examples(problem.train))


async def auto(problem: Problem) -> dspy.Predict:
    async with three_nodes(adapter_app) as node:
        chosen = await node.demos.select("label", problem.train, k="auto", seed=problem.seed, task_timeout_s=TIMEOUT_S)
    assert chosen.decided == "mesh", chosen.reason
    program = adapter_app.program()
    program.load_state(chosen.dspy_state)
    return program


METHODS = {"labeled16": partial(labeled_few_shot, 16), "labeled64": partial(labeled_few_shot, 64), "auto": auto}


async def chat(request, write) -> None:
    *earlier, last = request.json["messages"]
    await completion(await label_app.complete(earlier, last["content"]))(request, write)


async def run(data: Path, tasks: Sequence[str], methods: Sequence[str]) -> None:
    server = ModelServer(ChatModel(data / "answers.db", MODEL))
    async with serving(server), Stub(chat) as api:
        os.environ[adapter_app.BASE] = api.base
        dspy.configure(lm=adapter_app.model())
        for task in tasks:
            problem = sample(data, task, SEED, server.model.token_of, TRAIN)
            os.environ[adapter_app.INSTRUCTION] = problem.instruction
            for method in methods:
                await measure(server, problem._replace(test=problem.test[:TEST]), method, METHODS[method])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    options = parser.parse_args()
    configure_logs("error")
    asyncio.run(run(options.data, options.tasks, options.methods))


if __name__ == "__main__":
    main()
