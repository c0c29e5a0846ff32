"""Measures how many examples one coordinator handles, and Ray's task rate in the same run.

python -m benchmarks.coordinator [--examples N] [--rounds N] [--nodes N] [--ray PYTHON]

The coordinator is a real node, which stores every row in SQLite. It has a TCP connection to each stub node; see
`benchmarks.coordinator.stub_nodes`. The stubs are entered in its member list, so gossip is left out. Its CPU time is
that of the whole process, including ZeroMQ's and the store's threads, and the kernel's share.

Ray runs if it is installed for the Python of `--ray`, by default that of `make bench`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import meshnode
from benchmarks.coordinator.stub_nodes import QUESTION, SLOTS
from benchmarks.measure import process
from benchmarks.ray_sandbox import run_isolated
from consensus.machines import formats
from meshnode.core.host import file_descriptors
from meshnode.core.runtime.event_loop import run
from meshnode.core.runtime.garbage_collection import tune_for_serving
from meshnode.mesh import Member, MemberChange
from meshnode.storage import default_url, open_runs

LATENCY_S = 0.25  # at which 1,000 nodes could serve 32,000 examples a second
PEERS_PYTHON = ".make/peers/bin/python"

#: Examples per second, and per CPU-second of the process that schedules them.
Rates = tuple[float, float]


def introduce(node: meshnode.Node, addresses: list[str]) -> None:
    for number, address in enumerate(addresses):
        member = Member(
            name=f"stub-{number}",
            node_id=f"{number:032x}",
            state="alive",
            address="",
            channels={"inference": address},
            programs=frozenset({"qa"}),
            slots=SLOTS,
            format=formats.NEWEST,
            voter="never",
        )
        node._running().channels.set_peer(member.node_id, member.channels)
        node.directory.apply(MemberChange(member, None))


async def evaluate(node: meshnode.Node, count: int, **options: Any) -> Rates:
    examples = [{"question": QUESTION.format(number), "answer": "7"} for number in range(count)]
    started, cpu_s = time.perf_counter(), time.process_time()
    result = await node.evaluate("qa", examples, metric="exact", distributed=True, keep_results=False, **options)
    rates = count / (time.perf_counter() - started), count / (time.process_time() - cpu_s)
    with closing(open_runs(default_url())) as store:
        assert (result.score, len(store.load_scores(result.run or ""))) == (100.0, count), result.summary()
    return rates


async def measure(addresses: list[str], count: int, rounds: int) -> dict[str, list[Rates]]:
    config = meshnode.Config(name="bench", port=0, role="client", http=False, log_level="error")
    ways: dict[str, dict[str, Any]] = {"autosaved": {}, "each row durable before it counts": {"runs": default_url()}}
    found: dict[str, list[Rates]] = {name: [] for name in ways}
    async with meshnode.Node(config) as node:
        introduce(node, addresses)
        await evaluate(node, 2 * len(addresses))  # opens the links and the store
        tune_for_serving()  # as `meshnode start` does
        for _ in range(rounds):
            for name, options in ways.items():
                found[name].append(await evaluate(node, count, **options))
    return found


def print_rates(found: dict[str, list[Rates]]) -> None:
    for name, rounds in found.items():
        per_s, per_cpu_s = map(statistics.median, zip(*rounds, strict=True))
        print(f"{name:<36}{per_s:>12,.0f}{per_cpu_s:>16,.0f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--examples", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--ray", metavar="PYTHON", default=PEERS_PYTHON)
    options = parser.parse_args()
    file_descriptors.raise_limit()
    stubs = process("benchmarks.coordinator.stub_nodes", str(options.nodes), str(LATENCY_S))
    with tempfile.TemporaryDirectory() as folder, stubs as addresses:
        os.environ["MESHNODE_RUNS"] = f"sqlite:///{folder}/runs.db"
        found = run(measure(addresses.split(), options.examples, options.rounds))
    print(f"{options.examples:,} examples on {options.nodes:,} stub nodes, median of {options.rounds}")
    print(f"{'':<36}{'per second':>12}{'per CPU-second':>16}")
    print_rates(found)
    if Path(options.ray).exists():
        arguments = (f"--tasks={options.examples // 10}", f"--rounds={options.rounds}")
        ray = run_isolated("benchmarks.coordinator.ray_tasks", *arguments, python=options.ray, stdout=subprocess.PIPE)
        print_rates(json.loads(ray.stdout.splitlines()[-1]))


if __name__ == "__main__":
    main()
