"""The time and the calls of `demos select` on three hosts, beside DSPy's default random search with as many threads.

    python -m benchmarks.demos.timing [--rounds 3] [--first-seed 301] [METHOD...]

The model is the stand-in, with a log-normal latency whose median is one second. The data is 160 docstrings of 16
modules. Both sides are timed as whole commands, with their start-up and a test on 40 held-out examples. Each selection
gets new nodes, whose workers have yet to start.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from examples import docstrings
from examples.processes import Processes
from meshnode.core.asgi_server import AsgiServer
from meshnode.models.embedded.api import application

HOSTS, SLOTS = 3, 8
EXAMPLES, MODULES = 160, 16
LATENCY_SIGMA = 0.6
PEER = "dspy"
METHODS = (PEER, "auto", "8")
APP = """
import dspy, meshnode
app = meshnode.App()
app.lm(lambda: dspy.LM("mesh/gpt-4o-mini", max_tokens=100))
app.program("module_of")(lambda: dspy.Predict("docstring -> answer"))
"""
SCRIPT = f"""
import dspy, json
dspy.configure(lm=dspy.LM("openai/gpt-4o-mini", max_tokens=100))
data = [dspy.Example(row).with_inputs("docstring") for row in json.load(open("data.json"))]
options = {{"metric": dspy.evaluate.answer_exact_match, "num_threads": {HOSTS * SLOTS}}}
search = dspy.BootstrapFewShotWithRandomSearch(**options)
best = search.compile(dspy.Predict("docstring -> answer"), trainset=data[:80], valset=data[80:120])
dspy.Evaluate(devset=data[120:], **options)(best)
"""


class Measured(NamedTuple):
    seconds: float
    calls: int
    in_flight: float


class SlowModel:
    """The stand-in model as an ASGI application that delays and counts its completions."""

    def __init__(self, seed: int) -> None:
        self._app = application()
        self._rng = random.Random(seed)
        self.latencies_s: list[float] = []

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope.get("method") == "POST":
            self.latencies_s.append(self._rng.lognormvariate(0, LATENCY_SIGMA))
            await asyncio.sleep(self.latencies_s[-1])
        await self._app(scope, receive, send)


def write_project(folder: Path, seed: int) -> None:
    rng = random.Random(seed)
    train, _ = docstrings.load()
    modules = rng.sample(sorted({one["answer"] for one in train}), MODULES)
    folder.mkdir()
    (folder / "data.json").write_text(
        json.dumps(rng.sample([one for one in train if one["answer"] in modules], EXAMPLES))
    )
    (folder / "app.py").write_text(APP)
    (folder / "search.py").write_text(SCRIPT)


async def start_hosts(processes: Processes, directory: Path) -> list[str]:
    """Start the nodes, and return the flags with which a command finds them."""
    key = directory / "mesh.key"
    await run(["-m", "meshnode", "keygen", "--out", str(key)], directory)
    seeds: list[str] = []
    for name in "abc"[:HOSTS]:
        flags = ["--name", name, "--port", "0", "--data-dir", f"{directory}/{name}", "--mesh-key", str(key)]
        flags += ["--accept-apps", f"{directory}/apps-{name}", "--provider", "openai"]
        flags += ["--workers", "1", "--worker-threads", str(SLOTS)]
        ready = await processes.start(name, ["start", *flags, *seeds]).wait_ready(120)
        seeds = seeds or ["--seed", ready["gossip"]]
    await asyncio.sleep(6)  # until all three vote
    return [*seeds, "--mesh-key", str(key)]


async def run(arguments: list[str], folder: Path) -> float:
    """Run Python, and return the seconds that it took."""
    began = time.monotonic()
    command = [sys.executable, *arguments]
    done = await asyncio.to_thread(subprocess.run, command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    assert "NOT AGREED" not in done.stderr, done.stderr[-2000:]
    return time.monotonic() - began


async def measure(method: str, seed: int) -> Measured:
    model = SlowModel(seed)
    with (
        tempfile.TemporaryDirectory(prefix="timing-") as name,
        socket.create_server(("127.0.0.1", 0), backlog=1024) as listener,
        Processes(Path(name)) as processes,
    ):
        directory = Path(name)
        server = AsgiServer(model, listener, close_timeout_s=5)
        await server.start()
        os.environ.update(OPENAI_BASE_URL=f"http://{server.address}/v1", OPENAI_API_KEY="made-up-vendor-key")
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{name}/run", DSPY_CACHEDIR=f"{name}/cache")
        os.environ.update(LITELLM_LOCAL_MODEL_COST_MAP="True")
        write_project(directory / "project", seed)
        arguments = ["search.py"]
        if method != PEER:
            connection = await start_hosts(processes, directory)
            line = f"-m meshnode demos select module_of data.json -k {method} --app app:app --budget-usd 5"
            arguments = [*line.split(), *connection]
        seconds = await run(arguments, directory / "project")
        await server.close()
    return Measured(seconds, len(model.latencies_s), sum(model.latencies_s) / seconds)


def spread(values: list[float], decimals: int) -> str:
    return f"{median(values):.{decimals}f} ({min(values):.{decimals}f} to {max(values):.{decimals}f})"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("methods", nargs="*", default=METHODS, help=f"{PEER}, or a value of -k")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--first-seed", type=int, default=301, help="development uses seeds from 0")
    options = parser.parse_args()
    found: dict[str, list[Measured]] = {method: [] for method in options.methods}
    for seed in range(options.first_seed, options.first_seed + options.rounds):
        for method, own in found.items():
            own.append(await measure(method, seed))
            print(seed, method, own[-1], flush=True)
    for method, own in found.items():
        cells = [f"{field} {spread([getattr(one, field) for one in own], 0)}" for field in Measured._fields]
        for field in ("seconds", "calls") if PEER in found and method != PEER else ():
            ratios = [getattr(one, field) / getattr(peer, field) for one, peer in zip(own, found[PEER], strict=True)]
            cells.append(f"{field} / {PEER} {spread(ratios, 2)}")
        print(f"{method}: {'; '.join(cells)}")


if __name__ == "__main__":
    asyncio.run(main())
