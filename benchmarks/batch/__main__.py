"""Detached runs on three node processes with separate SQLite stores and 24 slots in all.

    python -m benchmarks.batch [overhead] [failover] [scale] [--rows N] [--scale-rows N]

overhead   attached and detached runs with a simulated 200 ms model, from submission to result
failover   the submitting client exits, then the coordinator gets SIGKILL at 40 %
scale      time per row and the coordinator's peak memory without model latency, at a tenth of the rows and at all

`benchmarks.batch.ray_data` runs the same job on Ray Data.
"""

import argparse
import asyncio
import os
import re
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median

import meshnode
from benchmarks.batch import job
from examples.processes import Processes, wait_for_voters
from meshnode.core.logs import configure_logs
from meshnode.evaluation.options import NO_METRIC

LATENCY_S = 0.2


@asynccontextmanager
async def three_nodes():
    """Yield the node processes by name, and their directory."""
    with tempfile.TemporaryDirectory(prefix="batch-") as directory, Processes(Path(directory)) as processes:
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{directory}/run", MESHNODE_RUNS=f"sqlite:///{directory}/client.db")
        nodes, seed = {}, []
        for name in "abc":
            flags = ["--name", name, "--port", "0", "--workers", "1", "--data-dir", f"{directory}/{name}", *seed]
            nodes[name] = processes.start(name, ["start", "--app", "benchmarks.batch.app:app", *flags])
            seed = ["--seed", (await nodes[name].wait_ready(120))["gossip"]]
        await wait_for_voters(nodes["a"], 3)
        yield nodes, Path(directory)


def client(nodes):
    return meshnode.Node(meshnode.Config(port=0, http=False, role="client", seeds=(nodes["c"].ready["gossip"],)))


async def timed(node, count, latency_s, *, detached):
    began, rows = time.monotonic(), job.rows(count, latency_s)
    if detached:
        result = await (await node.detached.evaluate("label", rows, metric=NO_METRIC)).wait(keep_results=False)
    else:
        result = await node.evaluate("label", rows, metric=NO_METRIC, keep_results=False)
    assert (result.examples, result.failed) == (count, 0)
    return time.monotonic() - began


async def overhead(nodes, _directory, options):
    seconds = {False: [], True: []}
    async with client(nodes) as node:
        for count in (48, *[options.rows] * options.rounds):  # the first round warms up
            for detached, samples in seconds.items():
                samples.append(await timed(node, count, LATENCY_S, detached=detached))
    attached_s, detached_s = (median(samples[1:]) for samples in seconds.values())
    print(f"{options.rows} rows: attached {attached_s:.2f} s, detached {detached_s:.2f} s", end=" ")
    print(f"({detached_s / attached_s - 1:+.1%}), ideal {options.rows * LATENCY_S / 24:.2f} s")


async def failover(nodes, directory, options):
    log = directory / "executions"
    async with client(nodes) as node:
        submitted = await node.detached.evaluate("label", job.rows(options.rows, LATENCY_S, log), metric=NO_METRIC)
    async with client(nodes) as node, asyncio.timeout(120 + options.rows * LATENCY_S):
        run = await node.detached.get(submitted.id)
        while (before := await run.progress()).done < 0.4 * options.rows:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        nodes[before.owner].kill_all()
        result = await run.wait()
        assert (await run.progress()).epoch > before.epoch, "the run ended before the kill; use more rows"
    assert [row.prediction["label"] for row in result.results] == [number % 3 for number in range(options.rows)]
    print(f"client gone, coordinator killed: finished; {job.describe_kill(log, options.rows)} (the takeover)")


async def scale(nodes, _directory, options):
    async with client(nodes) as node:
        await timed(node, 48, 0, detached=True)
        for count in (options.scale_rows // 10, options.scale_rows):
            seconds = await timed(node, count, 0, detached=True)
            owner = nodes[(await node.detached.list())[0].owner]
            print(f"{count} rows: {seconds:.1f} s, {1e6 * seconds / count:.0f} µs per row,", end=" ")
            print(f"coordinator peak {peak_memory_mb(owner.popen.pid):.0f} MB", flush=True)


def peak_memory_mb(pid):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6


async def main():
    parts = {"overhead": overhead, "failover": failover, "scale": scale}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*")
    parser.add_argument("--rows", type=int, default=2400)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale-rows", type=int, default=1_000_000)
    options = parser.parse_args()
    if set(options.parts) - parts.keys():
        parser.error(f"the parts are {', '.join(parts)}")
    configure_logs("error")
    for name in options.parts or parts:
        async with three_nodes() as (nodes, directory):
            await parts[name](nodes, directory, options)


if __name__ == "__main__":
    asyncio.run(main())
