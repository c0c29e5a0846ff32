"""Measures the resource usage of three idle nodes with data directories, and start-up times.

`python -m benchmarks.idle [SECONDS]` (40 by default, plus half as long to settle). Needs psutil.

Reports CPU, RSS and private memory per node (1 MB = 10^6 bytes); median times for node start-up, the first HTTP
response, `import meshnode` and `meshnode members`; and a node's memory after it has served HTTP.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import psutil

NODES = 3
TRIES = 7
PYTHON = (sys.executable, "-m", "meshnode")


def start(name: str, folder: Path, *seed: str) -> tuple[psutil.Popen, dict[str, str]]:
    """Start a node and return its process and addresses once it is ready."""
    ready = folder / f"{name}.json"
    command = [*PYTHON, "start", "--port", "0", "--name", name, "--log-level", "error"]
    command += ["--data-dir", str(folder / name), "--ready-file", str(ready), *seed]
    node = psutil.Popen(command, env=environment(folder))
    while not ready.exists():
        assert node.poll() is None, f"{name} ended before it served"
        time.sleep(0.002)
    return node, json.loads(ready.read_text())


def environment(folder: Path) -> dict[str, str]:
    """Return an environment with a private runtime directory, no config file and bytecode caching enabled."""
    places = {"MESHNODE_RUNTIME_DIR": str(folder), "MESHNODE_CONFIG_FILE": ""}
    return {**os.environ, **places, "PYTHONDONTWRITEBYTECODE": ""}


def used_s(node: psutil.Popen) -> float:
    """Return the CPU time of a node and its workers."""
    return sum(sum(one.cpu_times()[:2]) for one in (node, *node.children(recursive=True)))


def memory(node: psutil.Popen) -> str:
    """Format a node's resident and private memory."""
    info = node.memory_full_info()
    return f"{info.rss / 1e6:.1f} MB, {info.uss / 1e6:.1f} of them private"


def time_startup(folder: Path, number: int) -> tuple[float, float, float]:
    """Return a node's wall and CPU seconds until ready, and wall seconds until its first HTTP response."""
    began = time.monotonic()
    node, ready = start(f"s{number}", folder)
    try:
        served = time.monotonic() - began
        used = sum(node.cpu_times()[:4])  # with the children that have ended
        with urllib.request.urlopen(f"http://{ready['http']}/readyz", timeout=30) as answer:
            answer.read()
        return served, used, time.monotonic() - began
    finally:
        node.terminate()
        node.wait(30)


def time_command(folder: Path, *command: str) -> tuple[float, float]:
    """Return a command's wall and CPU seconds."""
    before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    subprocess.run(command, env=environment(folder), stdout=subprocess.DEVNULL, check=True)
    passed, after = time.monotonic() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    return passed, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def format_median(times: Sequence[float]) -> str:
    """Format the median in milliseconds."""
    return f"{median(times) * 1e3:.0f} ms"


def main(seconds: float) -> None:
    """Measure and print the results."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        time_startup(folder, TRIES)  # compile bytecode first; compiling adds 2 MB to a node
        nodes, seed = [], []
        for number in range(NODES):
            node, ready = start(f"n{number}", folder, *seed)
            stack.callback(node.wait, 30)
            stack.callback(node.terminate)
            nodes.append(node)
            seed = seed or ["--seed", ready["gossip"]]
        time.sleep(seconds / 2)
        before, began = [used_s(node) for node in nodes], time.monotonic()
        time.sleep(seconds)
        passed = time.monotonic() - began
        for number, (node, used) in enumerate(zip(nodes, before, strict=True)):
            share = (used_s(node) - used) / passed
            print(f"n{number}{' (leads)' if number == 0 else '':<9} {share:6.2%} of a core, {memory(node)}")
        served, used, answered = zip(*(time_startup(folder, number) for number in range(TRIES)), strict=True)
        print(f"node start-up: {format_median(served)}, {format_median(used)} of CPU time")
        print(f"first HTTP response: {format_median(answered)}")
        importing = [sys.executable, "-c", "import meshnode"]
        for name, command in (
            ("import meshnode", importing),
            ("meshnode members", [*PYTHON, "members", "--node", "n0"]),
        ):
            passed, used = zip(*(time_command(folder, *command) for _ in range(TRIES)), strict=True)
            print(f"{name}: {format_median(passed)}, {format_median(used)} of CPU time")
        print(f"n0 after serving HTTP: {memory(nodes[0])}")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 40.0)
