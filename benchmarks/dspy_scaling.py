"""Compares four hosts of 16 slots with 64 local threads, on 400 examples at 0.5 s per call.

`python -m benchmarks.dspy_scaling [ROUNDS] [WORKLOAD]` runs the workloads whose name contains WORKLOAD. It needs
`pip install meshnode[dspy]`. `python -m benchmarks.dspy` ends with it.

    one endpoint for all     a hosted model, which answers any number at once
    one endpoint a host      each host serves the model itself, 16 requests at once; one machine has one of them
    CPU-heavy retrieval      50 ms of Python before each call: threads of one process share one core

All hosts run on this machine, so CPU-bound gains are limited by its core count.
"""

from __future__ import annotations

import importlib
import logging
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from typing import Any

import meshnode
from benchmarks.dspy_host import HOSTS, SLOTS, app, model
from benchmarks.measure import process, quiet

SECONDS = 0.5
EXAMPLES = 400
THREADS = 64
UNLIMITED = 1_000


def main(rounds: int, workload: str = "") -> None:
    """Start the hosts and endpoints, measure, and print a table."""
    with ExitStack() as stack:
        os.environ["DSPY_CACHEDIR"] = stack.enter_context(tempfile.TemporaryDirectory(prefix="dspy-bench-"))
        os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "true"

        def endpoint(at_once: int) -> str:
            return stack.enter_context(process("benchmarks.dspy_endpoint", str(SECONDS), str(at_once)))

        os.environ["SHARED"] = endpoint(UNLIMITED)
        seeds: list[str] = []
        for _ in range(HOSTS):
            os.environ["OWN"] = endpoint(SLOTS)  # the baseline reuses the last one
            seeds.append(stack.enter_context(process("benchmarks.dspy_host", *seeds[:1])))
        mesh = stack.enter_context(meshnode.connect(seeds[0], app=app, log_level="error"))
        while mesh.slots() < HOSTS * SLOTS:
            time.sleep(0.1)
        measure(mesh, rounds, workload)


def measure(mesh: meshnode.BlockingMesh, rounds: int, workload: str) -> None:
    dspy: Any = importlib.import_module("dspy")
    logging.getLogger("dspy").setLevel(logging.ERROR)
    data = [dspy.Example(question=f"word{n} word{n + 1}").with_inputs("question") for n in range(EXAMPLES)]
    evaluate = dspy.Evaluate(devset=data, metric=lambda *_: True, num_threads=THREADS)
    shared, own = model("shared", os.environ["SHARED"]), model("own", os.environ["OWN"])
    cases = {
        "one endpoint for all": ("qa", shared),
        "one endpoint a host": ("qa", own),
        "CPU-heavy retrieval": ("rag", shared),
    }
    print(f"\nDSPy, {EXAMPLES} examples, {SECONDS} s a call, median of {rounds}: {os.cpu_count()} cores for all")
    print(f"  {'':<22} {THREADS} threads, one process   {HOSTS} hosts of {SLOTS} slots")
    for name, (program, lm) in cases.items():
        if workload not in name:
            continue
        remote = mesh.remote(program)
        runs = {"threads": partial(evaluate, mesh.local(remote)), "mesh": partial(evaluate, remote)}
        taken: dict[str, list[float]] = {kind: [] for kind in runs}
        with dspy.context(lm=lm), quiet():
            dspy.Evaluate(devset=data[:THREADS], metric=lambda *_: True, num_threads=THREADS)(
                remote
            )  # programs are built
            for _ in range(rounds):
                for kind, run in runs.items():
                    start = time.perf_counter()
                    run()
                    taken[kind].append(time.perf_counter() - start)
        threads, hosts = (statistics.median(taken[kind]) for kind in ("threads", "mesh"))
        print(f"  {name:<22} {threads:10.1f} s {hosts:22.1f} s   {threads / hosts:.1f} times as fast", flush=True)
    print(f"  forwards: {mesh.dspy_statistics()}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3, *sys.argv[2:3])
