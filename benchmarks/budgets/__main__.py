"""The time and the bill of concurrent requests to Claude under an ample budget, against the same without one.

    python -m benchmarks.budgets [exec] [job] [evaluation] [dspy] [--requests N] [--threads N] [--tokens N] [--factor N]

Every request asks for 64,000 output tokens. By default answers have 100 to 300; three long ones have 20 times as many.
`exec` and the job are compared with the script alone. A script times its own requests, without its start-up, and an
evaluation is timed whole. No vendor is called; see `vendor`.
"""

import argparse
import asyncio
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from functools import partial
from itertools import product
from pathlib import Path

import meshnode
from benchmarks.measure import process
from examples.processes import Processes
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.logs import configure_logs

WAYS = ("exec", "job", "evaluation", "dspy")


def write_rows(path, options, has_long_answers):
    rng = random.Random(options.seed)
    tokens = [rng.randint(options.tokens // 2, options.tokens * 3 // 2) for _ in range(options.requests)]
    for at in rng.sample(range(options.requests), 3 * has_long_answers):
        tokens[at] *= 20
    questions = (f"{'Background. ' * 50}Answer ticket {at} in {count} tokens." for at, count in enumerate(tokens))
    rows = [{"question": question, "answer": str(count)} for question, count in zip(questions, tokens, strict=True)]
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


async def run_script(way, client, folder, options, is_streamed, budget):
    command = ["script.py", "rows.jsonl", str(options.threads), *["stream"] * is_streamed]
    if way == "job" and budget:
        job = await client.jobs.submit(command, folder=folder, budget_usd=budget)
        result, log = await job.wait(), "".join([text async for text in job.logs()])
        assert result.exit_code == 0, log[-2000:]
        return seconds_in(log)
    wrapper = [sys.executable, "-m", "meshnode", "exec", "--no-mesh", "--budget-usd", str(budget), "--"] * bool(budget)
    run = partial(subprocess.run, cwd=folder, capture_output=True, text=True)
    done = await asyncio.to_thread(run, [*wrapper, sys.executable, *command])
    assert done.returncode == 0, done.stderr[-2000:]
    return seconds_in(done.stdout)


def seconds_in(output):
    return float(re.search(r"took ([\d.]+) s", output)[1])


async def evaluate(way, client, folder, _options, is_streamed, budget):
    program = "direct" if way == "dspy" else "streamed" if is_streamed else "whole"
    began = time.monotonic()
    result = await client.evaluate(program, folder / "rows.jsonl", metric="exact", budget=budget)
    assert all(row.score == 1 for row in result.results), "an answer is incomplete"
    return time.monotonic() - began


async def billed(vendor, work):
    seconds = await work
    with await asyncio.to_thread(urllib.request.urlopen, f"{vendor}/bill", timeout=30) as response:
        return json.load(response) | {"seconds": seconds}


async def compare(client, vendor, folder, options):
    for way, has_long_answers, is_streamed in product(options.ways or WAYS, (False, True), (False, True)):
        if way == "dspy" and is_streamed:
            continue
        write_rows(folder / "rows.jsonl", options, has_long_answers)
        run = partial(run_script if way in ("exec", "job") else evaluate, way, client, folder, options, is_streamed)
        if way in ("evaluation", "dspy") and not (has_long_answers or is_streamed):
            await billed(vendor, run(None))  # builds the program
        alone = await billed(vendor, run(None))
        limited = await billed(vendor, run(round(options.factor * alone["usd"], 4)))
        seconds = limited["seconds"]
        print(
            f"{way:10} {'streamed' if is_streamed else 'whole':8} {'long' if has_long_answers else 'even':4}:",
            f"{alone['seconds']:5.1f} -> {seconds:5.1f} s ({seconds / alone['seconds']:.2f}x),",
            f"{alone['usd']:.3f} -> {limited['usd']:.3f} USD ({limited['usd'] / alone['usd']:.2f}x),",
            f"{limited['cut']} cut",
            flush=True,
        )


async def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ways", nargs="*")
    parser.add_argument("--requests", type=int, default=32)
    parser.add_argument("--threads", type=int, default=32)
    parser.add_argument("--tokens", type=int, default=200, help="the mean length of an answer")
    parser.add_argument("--factor", type=float, default=20, help="the budget, as a multiple of the cost")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if set(options.ways) - set(WAYS):
        parser.error(f"choose from {', '.join(WAYS)}")
    configure_logs("error")
    with (
        tempfile.TemporaryDirectory(prefix="budgets-") as directory,
        process("benchmarks.budgets.vendor") as vendor,
        Processes(Path(directory)) as processes,
    ):
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{directory}/run", MESHNODE_RUNS=f"sqlite:///{directory}/client.db")
        os.environ.update(ANTHROPIC_BASE_URL=vendor, BENCHMARK_VENDOR=vendor, ANTHROPIC_API_KEY="made-up-vendor-key")
        os.environ.update(LITELLM_LOCAL_MODEL_COST_MAP="True")
        save_keys(key := Path(directory, "mesh.key"), KeyFile((make_key(),)))
        flags = ["--port", "0", "--workers", "1", "--data-dir", f"{directory}/a", "--mesh-key", str(key)]
        flags += [
            "--accept-apps",
            f"{directory}/apps",
            "--provider",
            "anthropic",
            "--app",
            "benchmarks.budgets.app:app",
        ]
        flags += ["--worker-threads", str(options.threads)]
        seed = (await processes.start("a", ["start", "--name", "a", *flags]).wait_ready(120))["gossip"]
        folder = shutil.copytree(Path(__file__).parent / "project", Path(directory, "project"))
        config = meshnode.Config(port=0, http=False, role="client", seeds=(seed,), key_file=key)
        async with meshnode.Node(config) as client:
            await compare(client, vendor, folder, options)


if __name__ == "__main__":
    asyncio.run(main())
