"""`make demo`: a mesh shares a variable, selects demos and runs a DSPy job, while its nodes are killed.

Everything runs on this machine over real sockets. A step that fails its check ends the demo with exit code 1.

1. Build a dataset from the standard library's docstrings (docstrings.py).
2. Serve the embedded model over the OpenAI API, or use LM_BASE, LM_KEY and LM_MODEL.
3. Start three node processes with app.py, using the first as the seed.
4. Set a variable and kill the leader, select demos, and show the traffic on each channel (mesh_demo.py).
5. With --full, kill the coordinator of a detached evaluation, and compare its score with a local one. Then compile a
   DSPy program (dspy_demo.py), and kill one of two model servers (models_demo.py).
6. With DSPy, submit a script as a job, and kill its host (job_demo.py).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import msgspec

import meshnode
from examples import docstrings, dspy_app, dspy_demo, job_demo, mesh_demo, models_demo
from examples.app import app, prompt
from examples.docstrings import Example
from examples.model import Model, ModelError
from examples.processes import ROOT, Failed, Processes, advances
from examples.report import Report
from meshnode.core.logs import configure_logs
from meshnode.evaluation.results import EvaluationResult, Progress
from meshnode.models.gateway_address import past_proxies
from meshnode.testing import Cluster

KILL_AT = 0.4
STALL_S = 120.0
LOCAL_THREADS = 48  # the local run only checks the score, so it should not take long
PROGRAM = "module_of"
APP = "examples.app:app"


def main(arguments: list[str] | None = None) -> int:
    """Run the demo; return 0 if every step passed its check."""
    options = _options(arguments)

    def run(directory: Path, report: Report) -> int:
        report.title(options.nodes)
        dspy_demo.prepare(directory)
        dev = _data(directory / "data", options.examples, report)
        with Processes(directory) as processes:
            return asyncio.run(_run(processes, dev, directory, report, options))

    return isolated(run)


def isolated(run: Callable[[Path, Report], int]) -> int:
    """Run a demo in a temporary directory, apart from the user's nodes and settings. Return its exit code."""
    leave_on_signals()
    for name in [name for name in os.environ if name.startswith("MESHNODE_")]:
        del os.environ[name]  # ignore the user's node settings
    os.environ["MESHNODE_CONFIG_FILE"] = ""  # and the user's config file
    os.environ.update(past_proxies())  # all requests are local
    configure_logs("error")
    report = Report()
    with tempfile.TemporaryDirectory(prefix="meshnode-demo-") as directory:
        # A separate runtime directory hides the demo's nodes and the user's nodes from each other.
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{directory}/run", MESHNODE_MESH_DIR=f"{directory}/mesh")
        os.environ["TMPDIR"] = directory  # a killed node can't remove its sockets
        try:
            return run(Path(directory), report)
        except (Failed, meshnode.MeshError) as error:
            report.note(f"the demo failed: {error}")
            return 1
        except KeyboardInterrupt:
            report.note("interrupted; all processes are stopped")
            return 130


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=(__doc__ or "").split("\n")[0])
    parser.add_argument(
        "--full", action="store_true", help="also show evaluation, DSPy on the mesh, and model failover"
    )
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help="number of nodes, at least 3 [3]")
    parser.add_argument("--examples", type=int, default=600, metavar="N", help="only the first N examples [600]")
    parser.add_argument(
        "--latency", type=float, default=0.15, metavar="S", help="latency of the embedded model in seconds [0.15]"
    )
    options = parser.parse_args(arguments)
    if options.nodes < 3 or options.examples < 10:
        parser.error("the demo kills the coordinator mid-run, so it needs at least 3 nodes and 10 examples")
    return options


def leave_on_signals() -> None:
    """Make SIGTERM and SIGHUP unwind the stack as Ctrl-C does, so that every `with` block cleans up."""

    def leave(number: int, _: object) -> NoReturn:
        sys.exit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, leave)


async def _run(
    processes: Processes, dev: list[Example], directory: Path, report: Report, options: argparse.Namespace
) -> int:
    await _start_model(processes, options.latency, report)
    vendor = (await processes.start("vendor", ["lm", "serve", "--latency", "0.2"]).wait_ready(120.0))["base"]
    env = {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-for-the-demo"}
    began = time.monotonic()
    with Cluster(options.nodes, app=APP, folder=ROOT, env=env, providers=["openai"], gossip_profile="lan") as cluster:
        client = cluster.client_settings()
        report.mesh(options.nodes, time.monotonic() - began, client["seeds"][0])
        async with meshnode.Node(meshnode.Config(name="laptop", app=APP, **client), app=app) as laptop:
            await mesh_demo.run(cluster, laptop, report)
            if options.full and not await _run_extras(processes, cluster, laptop, dev, directory, report):
                return 1
            if dspy_app.is_installed():
                await job_demo.run(cluster, laptop, vendor, directory, report)
    return 0


async def _run_extras(
    processes: Processes, cluster: Cluster, laptop: meshnode.Node, dev: list[Example], directory: Path, report: Report
) -> bool:
    """Run the steps of --full; return whether they passed."""
    mesh, killed = await _evaluate_and_kill(laptop, cluster, dev, report)
    report.shares(mesh, cluster.names, killed=killed)
    alone = meshnode.Config(name="alone", port=0, http=False, workers=1, worker_threads=LOCAL_THREADS, app=APP)
    async with meshnode.Node(alone, app=app) as node:
        with report.progress("locally", len(dev)) as bar:
            local = await node.evaluate(PROGRAM, dev, metric="exact", distributed=False, on_progress=bar)
    report.results(mesh, local)
    if not report.verdict(mesh, local, differing=_differing(mesh, local)):
        return False
    await asyncio.to_thread(cluster.restart, killed)
    if dspy_app.is_installed():
        train, saved = docstrings.load()[0], directory / "compiled.json"
        if not await asyncio.to_thread(dspy_demo.run, cluster, train, dev, saved, report):
            return False
    return not models_demo.is_installed() or await models_demo.run(processes, cluster.client_settings(), report)


async def _evaluate_and_kill(
    client: meshnode.Node, cluster: Cluster, dev: list[Example], report: Report
) -> tuple[EvaluationResult, str]:
    """Submit a detached run and kill its coordinator. Return the result and the killed node."""
    run = await client.detached.evaluate(PROGRAM, dev, metric="exact")
    report.submitted(run.id, (await run.progress()).copies)
    killed = None
    with report.progress("on the mesh", len(dev)) as bar:
        async for status in advances(run, STALL_S):
            if status.progress is not None:
                bar(latest := msgspec.convert(status.progress, Progress))
                if killed is None and status.done >= KILL_AT * len(dev):
                    cluster.kill(killed := status.owner)
                    report.killed(killed, status.done)
        result, status = await run.wait(), await run.progress()
        assert isinstance(result, EvaluationResult)
        if killed is None or status.owner == killed:
            raise Failed("the run ended before its coordinator was killed; use more --examples or --latency")
        bar(msgspec.structs.replace(latest, done=result.examples, score=result.score))
    report.took_over(status.owner, result.resumed)
    return result, killed


def _data(directory: Path, limit: int, report: Report) -> list[Example]:
    """Return the dev examples. Unless DOCSTRINGS is set, first write the dataset for the nodes to load."""
    if "DOCSTRINGS" not in os.environ:
        docstrings.write(directory)
        os.environ["DOCSTRINGS"] = str(directory)
    dev = docstrings.load()[1][:limit]
    modules = Counter(example["answer"] for example in dev)
    report.data(len(dev), len(modules), 100 * max(modules.values()) / len(dev))
    return dev


async def _start_model(processes: Processes, latency_s: float, report: Report) -> None:
    """Start the embedded model and point LM_BASE at it, unless LM_BASE is already set."""
    if given := os.environ.get("LM_BASE"):
        model = Model()
        try:
            # Fail fast if the endpoint does not work.
            await asyncio.to_thread(model.ask, prompt([], "Return a JSON document's value."))
        except ModelError as error:
            raise Failed(str(error)) from None
        finally:
            model.close()
        report.model(given, None)
        return
    process = processes.start("lm", ["lm", "serve", "--port", "0", "--latency", str(latency_s)])
    base = os.environ["LM_BASE"] = (await process.wait_ready(120.0))["base"]
    report.model(base, latency_s)


def _differing(mesh: EvaluationResult, local: EvaluationResult) -> int:
    """Count the examples whose score or prediction differs."""
    pairs = zip(mesh.results, local.results, strict=True)
    return sum((one.score, one.prediction) != (other.score, other.prediction) for one, other in pairs)


if __name__ == "__main__":
    sys.exit(main())
