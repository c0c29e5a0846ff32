"""A sweep of twelve model-bound jobs on one host and on three, each host with its default four slots.

    python -m benchmarks.jobs.sweep [REQUESTS_PER_JOB]

Then a shorter sweep loses a host to SIGKILL, and is reused with one more model. A job has one request in flight.
The single host is a mesh of its own. It mostly waits for its model, so the rest runs meanwhile.
"""

import asyncio
import sys
import time
from collections import Counter

from benchmarks.jobs.__main__ import three_hosts
from benchmarks.jobs.model import billed
from meshnode.core.logs import configure_logs

LATENCY_S = 1.0
MODELS = ["gpt-4o-mini", "gpt-4.1-mini", "gpt-4.1-nano", "gpt-4o"]
SHORT = 4  # requests per job


def submit(mesh, requests, models=3, seeds=4, **options):
    command = ["chain.py", "{model}", "{seed}", str(requests)]
    each = {"model": MODELS[:models], "seed": range(seeds)}
    return mesh.client.jobs.sweep(command, each=each, folder=mesh.folder, budget_usd=20, **options)


async def finish(sweep):
    table = await sweep.wait()
    assert table.status == "done", table
    return dict(sorted(Counter(one.host for one in table.members).items()))


async def timed(mesh, requests):
    began = time.monotonic()
    hosts = await finish(await submit(mesh, requests))
    print(f"jobs by host {hosts}: {(seconds := time.monotonic() - began):.1f} s", flush=True)
    return seconds


async def main(requests=30):
    configure_logs("error")
    async with three_hosts(LATENCY_S, names="a") as single, three_hosts(LATENCY_S) as mesh:
        for sweep in [await submit(one, 1, seeds=1) for one in (single, mesh)]:  # each host builds the environment
            await finish(sweep)
        on_one = asyncio.create_task(timed(single, requests))
        await asyncio.sleep(5)  # its processes have started
        on_three_s = await timed(mesh, requests)

        before, sweep = billed(mesh.vendor), await submit(mesh, SHORT)
        while billed(mesh.vendor) - before < 0.6 * 12 * SHORT:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        mesh.hosts["b"].kill_all()
        await finish(sweep)
        results, paid = [await job.wait() for job in sweep.jobs], billed(mesh.vendor) - before
        restarted, replayed = sum(one.attempts > 1 for one in results), sum(one.replay.replayed for one in results)
        print(f"host killed: {restarted} jobs restarted, and {replayed} responses were replayed;", end=" ")
        print(f"{paid - 12 * SHORT} of {12 * SHORT} requests were paid again", flush=True)

        before = billed(mesh.vendor)
        await finish(await submit(mesh, SHORT, models=4, reuse=sweep.id))
        print(f"reuse with one more model: paid {billed(mesh.vendor) - before} of {16 * SHORT}; it needs {4 * SHORT}")
        print(f"three hosts finish {await on_one / on_three_s:.2f} times sooner")


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
