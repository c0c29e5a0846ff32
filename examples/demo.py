"""`make demo`: an evaluation survives its killed coordinator, and a DSPy job survives its killed host.

Everything runs on this machine over real sockets:

1. Build a dataset from the standard library's docstrings (docstrings.py).
2. Serve the embedded model over the OpenAI API, or use LM_BASE, LM_KEY and LM_MODEL.
3. Start three node processes with app.py, using the first as the seed.
4. Submit "module_of" as a detached run, and kill the node that coordinates it with SIGKILL at 40 %.
5. Repeat the evaluation locally. Exit with code 1 if the scores differ.
6. With --full and DSPy, replace the killed node, then evaluate, compile and save a DSPy program (dspy_demo.py).
7. With --full, call two model servers through the gateway and kill one of them mid-run (models_demo.py).
8. With DSPy, submit a script as a job to a new mesh, and kill its host (job_demo.py). Exit with code 1 unless the job
   returns a program that scores higher on held-out examples.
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
from typing import Any, NoReturn

import msgspec

import meshnode
from examples import docstrings, dspy_app, dspy_demo, job_demo, models_demo
from examples.app import app, prompt
from examples.docstrings import Example
from examples.model import Model, ModelError
from examples.processes import Failed, Process, Processes, advances, wait_for_voters
from examples.report import Report
from meshnode.cli.connection.http_client import get
from meshnode.core.logs import configure_logs
from meshnode.evaluation.results import EvaluationResult, Progress
from meshnode.models.gateway_address import past_proxies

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
    parser.add_argument("--full", action="store_true", help="also show DSPy on the mesh, and model failover")
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help="number of nodes, at least 3 [3]")
    parser.add_argument("--examples", type=int, default=200, metavar="N", help="only the first N examples [200]")
    parser.add_argument(
        "--latency", type=float, default=0.4, metavar="S", help="latency of the embedded model in seconds [0.4]"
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
    began = time.monotonic()
    nodes = await _start_nodes(processes, options.nodes)
    await _wait_alive(nodes)
    await wait_for_voters(nodes[0], 3)
    report.mesh(len(nodes), time.monotonic() - began, nodes[0].ready["gossip"])

    config = meshnode.Config(name="client", port=0, role="client", seeds=(nodes[0].ready["gossip"],), app=APP)
    async with meshnode.Node(config, app=app) as node:
        mesh, killed = await _evaluate_and_kill(node, nodes, dev, report)
        report.shares(mesh, [node.name for node in nodes], killed=killed.name)
        nodes.remove(killed)
    alone = meshnode.Config(name="alone", port=0, http=False, workers=1, worker_threads=LOCAL_THREADS, app=APP)
    async with meshnode.Node(alone, app=app) as node:
        with report.progress("locally", len(dev)) as bar:
            local = await node.evaluate(PROGRAM, dev, metric="exact", distributed=False, on_progress=bar)
    report.results(mesh, local)
    if not report.verdict(mesh, local, differing=_differing(mesh, local)):
        return 1
    if options.full and not await _run_extras(processes, nodes, dev, directory, report):
        return 1
    if dspy_app.is_installed():
        processes.terminate()  # the job has its own mesh
        await job_demo.run(processes, directory, report)
    return 0


async def _run_extras(
    processes: Processes, nodes: list[Process], dev: list[Example], directory: Path, report: Report
) -> bool:
    """Run the steps of --full on the surviving nodes; return whether they passed."""
    seed = nodes[0].ready["gossip"]
    if dspy_app.is_installed():
        replacement = await _start_node(processes, len(nodes) + 2, "--seed", seed)
        await _wait_alive([replacement, *nodes])
        train = docstrings.load()[0]
        saved = directory / "compiled.json"
        if not await asyncio.to_thread(dspy_demo.run, replacement.ready["gossip"], train, dev, saved, report):
            return False
    return not models_demo.is_installed() or await models_demo.run(processes, seed, report)


async def _evaluate_and_kill(
    client: meshnode.Node, nodes: list[Process], dev: list[Example], report: Report
) -> tuple[EvaluationResult, Process]:
    """Submit a detached run and kill its coordinator. Return the result and the killed process."""
    run = await client.detached.evaluate(PROGRAM, dev, metric="exact")
    report.submitted(run.id, (await run.progress()).copies)
    killed = None
    with report.progress("on the mesh", len(dev)) as bar:
        async for status in advances(run, STALL_S):
            if status.progress is not None:
                bar(latest := msgspec.convert(status.progress, Progress))
                if killed is None and status.done >= KILL_AT * len(dev):
                    killed = next(node for node in nodes if node.name == status.owner)
                    killed.kill()
                    report.killed(killed.name, killed.popen.pid, status.done)
        result, status = await run.wait(), await run.progress()
        assert isinstance(result, EvaluationResult)
        if killed is None or status.owner == killed.name:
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


async def _start_nodes(processes: Processes, count: int) -> list[Process]:
    first = await _start_node(processes, 1)
    seed = first.ready["gossip"]
    others = (_start_node(processes, number, "--seed", seed) for number in range(2, count + 1))
    return [first, *await asyncio.gather(*others)]


async def _start_node(processes: Processes, number: int, *more: str) -> Process:
    arguments = ["start", "--port", "0", "--app", APP, "--workers", "1", "--name", f"node-{number}", *more]
    process = processes.start(f"node-{number}", arguments)
    await process.wait_ready(120.0)
    return process


async def _wait_alive(nodes: list[Process]) -> None:
    """Wait until the last node lists every node as alive."""
    deadline = time.monotonic() + 120.0
    seen: list[dict[str, Any]] = []
    while time.monotonic() < deadline:
        seen = await asyncio.to_thread(get, nodes[-1].ready["http"], "/members")
        if sum(member["state"] == "alive" for member in seen) == len(nodes):
            return
        await asyncio.sleep(0.1)
    states = ", ".join(f"{member['name']} {member['state']}" for member in seen)
    raise Failed(f"after 120 s {nodes[-1].name} knows only: {states}")


def _differing(mesh: EvaluationResult, local: EvaluationResult) -> int:
    """Count the examples whose score or prediction differs."""
    pairs = zip(mesh.results, local.results, strict=True)
    return sum((one.score, one.prediction) != (other.score, other.prediction) for one, other in pairs)


if __name__ == "__main__":
    sys.exit(main())
