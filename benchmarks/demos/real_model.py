"""Test scores of `demos select -k auto --prompt auto` on SmolLM2, beside two of DSPy's optimizers.

    python -m benchmarks.demos.real_model DATA [--size 1.7B] [--tasks trec snips] [--methods labeled auto] [--seed 401]

Every method calls the model through a chat API that constrains nothing, and returns a DSPy program. A call that fails
scores 0. DATA holds the files of `public_tasks`, and gets the model's responses, so a second run resumes the first.
Needs torch, safetensors and tokenizers<1, and one to two hours of CPU for each task.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import json
import logging
import math
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from statistics import fmean, stdev

import dspy

import meshnode
from benchmarks.demos import task_app
from benchmarks.demos.public_tasks import INSTRUCTIONS, TEST, Example, Problem, sample
from benchmarks.demos.small_model import ChatModel, Response
from meshnode.core.logs import configure_logs
from meshnode.dspy import load
from meshnode.integrations.dspy.compact_predictor import CompactPredict
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, whole
from tests.support.waiting import until

SEED = 401  # development uses seeds from 0
VALIDATION = 40  # of DSPy's search, which by default would pay for all 160 examples with each candidate
NO_ERROR_LIMIT = 10**6  # by default, DSPy gives up after ten responses that do not parse
TIMEOUT_S = 3600.0
BATCH_WAIT_S = 0.3
T_95 = {1: 12.706, 2: 4.303, 3: 3.182}  # by degrees of freedom

Row = dict[str, float]


class ChatApi:
    """Batches the waiting requests that differ only in their last message.

    requests: the body and the prompt tokens of each.
    """

    def __init__(self, model: ChatModel) -> None:
        self.requests: list[tuple[bytes, int]] = []
        self._model = model
        self._busy = asyncio.Lock()
        self._waiting: dict[str, list[tuple[str, asyncio.Future[Response]]]] = {}

    async def __call__(self, request: RecordedRequest, write: Write) -> None:
        *earlier, last = request.json["messages"]
        key = json.dumps(earlier)
        future = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(key, []).append((last["content"], future))
        await asyncio.sleep(BATCH_WAIT_S)
        async with self._busy:
            if not future.done():
                texts, futures = zip(*self._waiting.pop(key), strict=True)
                responses = await asyncio.to_thread(self._model.respond, earlier, texts)
                for one, response in zip(futures, responses, strict=True):
                    one.set_result(response)
        text, prompt_tokens, completion_tokens = future.result()
        self.requests.append((request.body, prompt_tokens))
        choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
        usage = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens}
        usage["total_tokens"] = prompt_tokens + completion_tokens
        body = {"id": "chat", "object": "chat.completion", "model": "local", "choices": [choice], "usage": usage}
        await whole(200, body)(request, write)


@contextlib.asynccontextmanager
async def three_nodes() -> AsyncIterator[meshnode.Node]:
    """Run the task's app on three nodes, and yield the first."""
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["MESHNODE_RUNS"] = f"sqlite:///{folder}/runs.db"
        nodes: list[meshnode.Node] = []
        for name in "abc":
            seed = [one.ready["gossip"] for one in nodes[:1]]
            config = meshnode.Config(name=name, port=0, http=False, workers=1, seeds=seed, gossip_profile="wan")
            nodes.append(await stack.enter_async_context(meshnode.Node(config, app=f"{task_app.__name__}:app")))
        await until(lambda: sum(bool(one.slots) for one in nodes[0].members()) == len(nodes), "the workers")
        yield nodes[0]


def for_dspy(examples: Sequence[Example]) -> list[dspy.Example]:
    return [dspy.Example(one).with_inputs("text") for one in examples]


async def labeled_few_shot(problem: Problem) -> dspy.Predict:
    return dspy.LabeledFewShot().compile(task_app.program(), trainset=for_dspy(problem.train))


async def random_search(problem: Problem) -> dspy.Predict:
    train = for_dspy(problem.train)
    # The threads do not change the result. They let the server batch a whole validation set.
    search = dspy.BootstrapFewShotWithRandomSearch(
        task_app.all_fields, num_threads=VALIDATION, max_errors=NO_ERROR_LIMIT
    )
    return await asyncio.to_thread(
        search.compile, task_app.program(), trainset=train[VALIDATION:], valset=train[:VALIDATION]
    )


async def select(problem: Problem) -> dspy.Predict:
    options = {"metric": "all_fields", "seed": problem.seed, "task_timeout_s": TIMEOUT_S}
    async with three_nodes() as node:
        chosen = await node.demos.select("task", problem.train, k="auto", prompt="auto", **options)
    assert chosen.decided == "mesh", chosen.reason
    return load(task_app.program(), chosen.state)


METHODS: dict[str, Callable[[Problem], Awaitable[dspy.Predict]]] = {
    "labeled": labeled_few_shot,
    "labeled_chat": labeled_few_shot,
    "search": random_search,
    "auto": select,
}
ADAPTERS = {"labeled_chat": dspy.ChatAdapter()}  # the other methods are tested without one


async def measure(api: ChatApi, problem: Problem, method: str) -> Row:
    """Return the test score, the calls and prompt tokens of the search, and the prompt tokens of each later call."""
    api.requests.clear()
    evaluate = dspy.Evaluate(
        devset=for_dspy(problem.test), metric=task_app.all_fields, num_threads=TEST, max_errors=NO_ERROR_LIMIT
    )
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        program = await METHODS[method](problem)
        paid = api.requests if method == "auto" else set(api.requests)  # DSPy would cache its repeated requests
        row: Row = {"demos": len(program.demos), "calls": len(paid), "tokens": sum(tokens for _, tokens in paid)}
        api.requests.clear()
        row["is_compact"] = isinstance(program, CompactPredict)
        with dspy.context(adapter=ADAPTERS.get(method)):
            row["score"] = (await asyncio.to_thread(evaluate, program)).score
    row["served"] = sum(tokens for _, tokens in set(api.requests)) / TEST
    print(problem.task, problem.seed, method, json.dumps(row), flush=True)
    return row


def report(rows: dict[str, list[Row]]) -> None:
    """Print each method's means, and the paired lead of `auto` with its 95 % interval across the tasks."""
    for method, own in rows.items():
        print(f"{method}:", ", ".join(f"{name} {fmean(row[name] for row in own):.1f}" for name in own[0]))
        if method != "auto" and "auto" in rows and len(own) > 1:
            leads = [ours["score"] - theirs["score"] for ours, theirs in zip(rows["auto"], own, strict=True)]
            margin = T_95[len(leads) - 1] * stdev(leads) / math.sqrt(len(leads))
            print(f"  lead of auto: {fmean(leads):+.1f} ± {margin:.1f}")


async def run(data: Path, size: str, problems: Sequence[Problem], methods: Sequence[str]) -> None:
    api = ChatApi(ChatModel(data, size))
    rows: dict[str, list[Row]] = {method: [] for method in methods}
    async with Stub(api) as server:
        os.environ[task_app.BASE] = server.base
        dspy.configure(lm=task_app.model())
        for problem in problems:
            os.environ[task_app.TASK] = json.dumps([INSTRUCTIONS[problem.task], problem.labels])
            for method in methods:
                rows[method].append(await measure(api, problem, method))
    report(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--size", choices=("135M", "360M", "1.7B"), default="360M")
    parser.add_argument("--tasks", nargs="+", choices=INSTRUCTIONS, default=list(INSTRUCTIONS))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seed", type=int, default=SEED)
    options = parser.parse_args()
    configure_logs("error")
    logging.getLogger("dspy").setLevel(logging.CRITICAL)
    problems = [sample(options.data, task, options.seed) for task in options.tasks]
    asyncio.run(run(options.data, options.size, problems, options.methods))


if __name__ == "__main__":
    main()
