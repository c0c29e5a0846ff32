"""Job demo: a laptop submits an unchanged DSPy script, its host is killed, and another host finishes it."""

from __future__ import annotations

import asyncio
import json
import time
import urllib.request
from pathlib import Path

import meshnode
from examples.processes import Failed
from examples.report import Report
from meshnode.jobs.api import JobHandle
from meshnode.testing import Cluster

SCRIPT = Path(__file__).parent / "job" / "tune.py"
KILL_AFTER = 55  # responses; the first 50 are the baseline, so this is during the optimization
TIMEOUT_S = 300.0


async def run(cluster: Cluster, laptop: meshnode.Node, base: str, directory: Path, report: Report) -> None:
    """Run the job. base: the URL of the hosts' vendor. Raises Failed unless the program improves."""
    job = await laptop.jobs.submit(str(SCRIPT), folder=SCRIPT.parent, budget_usd=1.0)
    report.job(job.id, len(cluster.names))
    await _kill_its_host(job, cluster, report)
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


async def _kill_its_host(job: JobHandle, cluster: Cluster, report: Report) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while (status := await job.progress()).done < KILL_AFTER:
        if status.status not in ("queued", "running") or time.monotonic() > deadline:
            raise Failed(f"the job is {status.status}: {status.reason}\n{(await job.stored.log(-2000)).text}")
        await asyncio.sleep(0.05)
    cluster.kill(status.owner)
    report.host_killed(status.owner, status.done)


def _requests_received(base: str) -> int:
    with urllib.request.urlopen(f"{base.removesuffix('/v1')}/statistics", timeout=30) as response:
        return int(json.load(response)["asked"])
