"""Job demo: a laptop submits an unchanged DSPy script, its host is killed, and another host finishes it."""

from __future__ import annotations

import asyncio
import json
import os
import time
import urllib.request
from pathlib import Path

import meshnode
from examples.processes import Failed, Process, Processes, wait_for_voters
from examples.report import Report
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.jobs.api import JobHandle

SCRIPT = Path(__file__).parent / "job" / "tune.py"
HOSTS = ("host-1", "host-2", "host-3")
KILL_AFTER = 55  # responses; the first 50 are the baseline, so this is during the optimization
TIMEOUT_S = 300.0


async def run(processes: Processes, directory: Path, report: Report) -> None:
    """Run the job on a mesh of its own, since jobs need a mesh key. Raises Failed unless the program improves."""
    key = directory / "mesh.key"
    save_keys(key, KeyFile((make_key(),)))
    base = (await processes.start("vendor", ["lm", "serve", "--latency", "0.2"]).wait_ready(120.0))["base"]
    os.environ.update(OPENAI_BASE_URL=base, OPENAI_API_KEY="made-up-for-the-demo")

    async def start(name: str, *more: str) -> Process:
        flags = ["--port", "0", "--name", name, "--mesh-key", str(key), "--provider", "openai"]
        host = processes.start(name, ["start", *flags, "--accept-apps", str(directory / name), *more])
        await host.wait_ready(120.0)
        return host

    seed = (first := await start(HOSTS[0])).ready["gossip"]
    hosts = [first, *await asyncio.gather(*(start(name, "--seed", seed) for name in HOSTS[1:]))]
    await wait_for_voters(first, len(HOSTS))
    config = meshnode.Config(name="laptop", port=0, role="client", http=False, seeds=(seed,), key_file=key)
    async with meshnode.Node(config) as laptop:
        job = await laptop.jobs.submit(str(SCRIPT), folder=SCRIPT.parent, budget_usd=1.0)
        report.job(job.id, len(HOSTS))
        await _kill_its_host(job, hosts, report)
        result = await job.wait(TIMEOUT_S)
        saved = await job.download(directory / "results")
        if result.exit_code != 0 or not {"best.json", "scores.json"} <= saved.keys():
            raise Failed(f"the job failed: {result.reason}\n{(await job.stored.log(-2000)).text}")
    if result.attempts < 2:
        raise Failed("the job ended before its host was killed; run the demo again on a less busy machine")
    report.job_done(result, await asyncio.to_thread(_requests_received, base))
    scores = json.loads(saved["scores.json"].read_text())
    report.job_scores(scores["before"], scores["after"], scores["examples"])
    if scores["after"] <= scores["before"]:
        raise Failed("the optimized program scores no higher")
    report.job_saved(scores["after"] - scores["before"], saved["best.json"].stat().st_size)


async def _kill_its_host(job: JobHandle, hosts: list[Process], report: Report) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while (status := await job.progress()).done < KILL_AFTER:
        if status.status not in ("queued", "running") or time.monotonic() > deadline:
            raise Failed(f"the job is {status.status}: {status.reason}\n{(await job.stored.log(-2000)).text}")
        await asyncio.sleep(0.05)
    host = next(one for one in hosts if one.name == status.owner)
    host.kill()
    report.host_killed(host.name, host.popen.pid, status.done)


def _requests_received(base: str) -> int:
    with urllib.request.urlopen(f"{base.removesuffix('/v1')}/statistics", timeout=30) as response:
        return int(json.load(response)["asked"])
