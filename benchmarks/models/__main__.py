"""Compares the gateway's cost per request and per streamed chunk with nginx, smg and vllm-router.

`python -m benchmarks.models [--seconds S] [--only NAME…] [--litellm BIN]`. Needs Linux. Systems that are not installed
are skipped. BIN is `litellm` from a separate environment with `litellm[proxy]`.

Each system has one core, which two nodes share. The stub server and the load generator have the others. Nodes check an
API key and record spend; the other systems do neither. A system that falls behind sends several chunks at once, which
lowers its CPU time per chunk, so compare that only where "chunks/read" is close to 1.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from benchmarks.measure import StealMeter, process
from benchmarks.models import systems
from benchmarks.models.load import Results, chat_request, read_streams, send_requests
from benchmarks.models.systems import System
from meshnode.core.runtime.event_loop import run

SMALL = chat_request(["Why is the sky blue?"])
LARGE = chat_request(["".join(f'{line}. A "naïve" guess:\tscattering.\n' for line in range(56))] * 41)
#: Too high to be reached, so that only their overhead is measured.
LIMITS = "budget_usd = 1000000\nrequests_per_minute = 100000000\ntokens_per_minute = 100000000000\n"
PEERS = ("nginx", "smg", "vllm-router")

Workload = Callable[[str], Coroutine[Any, Any, Results]]
Start = Callable[[ExitStack, Path, str], System]


@dataclass
class Measurement:
    """One system under one workload. cpu_us: per chunk for streams, and otherwise per request."""

    results: Results
    per_s: float
    cpu_us: float
    peak_mb: float


def workloads(seconds: float) -> dict[str, Workload]:
    return {
        "small request, 1 in flight": partial(send_requests, request=SMALL, in_flight=1, seconds=seconds / 4),
        "small request, 64 in flight": partial(send_requests, request=SMALL, in_flight=64, seconds=seconds),
        "100 KB request, 16 in flight": partial(send_requests, request=LARGE, in_flight=16, seconds=seconds),
        "500 streams": partial(read_streams, count=500, seconds=2 * seconds),
        "2,000 streams": partial(read_streams, count=2000, seconds=2 * seconds),
    }


def start_one(stack: ExitStack, where: Path, server: str, *flags: str, limits: str = "") -> System:
    model = f'base = "http://{server}/v1"\nparallel = 4096\nprice_input = 0.1\nprice_output = 0.4\n{limits}'
    return systems.start_node(stack, where, "serving", flags, f"[models.{systems.MODEL}]\n{model}")


def start_two(stack: ExitStack, where: Path, server: str) -> System:
    """Start a node that serves the model, and one that relays to it over an encrypted channel."""
    keygen = [sys.executable, "-m", "meshnode", "keygen", "--out", "mesh.key"]
    subprocess.run(keygen, cwd=where, check=True, capture_output=True)
    serving = start_one(stack, where, server, "--mesh-key", "mesh.key")
    relaying = systems.start_node(stack, where, "relaying", ["--mesh-key", "mesh.key", "--seed", serving.gossip])
    relaying.processes += serving.processes
    return relaying


def available(litellm: str | None) -> dict[str, Start]:
    found: dict[str, Start] = {"direct": lambda _, __, server: System("direct", server, [])}
    if shutil.which("nginx"):
        found["nginx"] = systems.start_nginx
    for name in systems.installed_routers():
        found[name] = lambda stack, where, server, name=name: systems.start_router(
            stack, where, name, [server], "--policy", "round_robin"
        )
    if litellm:
        found["litellm"] = partial(systems.start_litellm, binary=os.path.abspath(litellm))
    return found | {"node": start_one, "node+limits": partial(start_one, limits=LIMITS), "two-nodes": start_two}


def measure(start: Start, seconds: float, cores: list[int]) -> dict[str, Measurement]:
    """Run all workloads against a new system and stub. Processes inherit their cores from this one."""
    with ExitStack() as stack:
        where = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        psutil.Process().cpu_affinity(cores[:-1] or cores)
        server = stack.enter_context(process("benchmarks.models.stub"))
        psutil.Process().cpu_affinity(cores[-1:])
        system = start(stack, where, server)
        psutil.Process().cpu_affinity(cores[:-1] or cores)
        systems.until(system.responds, where)
        run(send_requests(system.address, SMALL, 64, 0.3))  # warm-up
        measured = {}
        for name, workload in workloads(seconds).items():
            cpu_s, started = system.cpu_s(), time.monotonic()
            results = run(workload(system.address))
            per_s = len(results.first_token_s) / (time.monotonic() - started)
            cpu_us = (system.cpu_s() - cpu_s) / max(1, results.tokens) * 1e6
            measured[name] = Measurement(results, per_s, cpu_us, system.peak_mb())
        return measured


def show(workload: str, measured: dict[str, Measurement]) -> None:
    peers = [name for name in PEERS if name in measured]
    row = ("{:<13}{:>11}{:>9}{:>9}{:>8}{:>13}{:>9}{:>8}" + "{:>15}" * len(peers)).format
    titles = ("requests/s", "p50 ms", "p99 ms", "CPU us", "chunks/read", "peak MB", "failed")
    print(f"\n{workload}\n" + row("", *titles, *(f"x {name}" for name in peers)))
    for name, one in measured.items():
        results = one.results
        latencies = [f"{results.first_token_ms(quantile):.2f}" for quantile in (0.5, 0.99)]
        costs = [f"{one.cpu_us:.0f}", f"{results.tokens / max(1, results.reads):.2f}", f"{one.peak_mb:.0f}"]
        ratios = [f"{one.cpu_us / max(measured[peer].cpu_us, 0.1):.2f}" for peer in peers]
        print(row(name, f"{one.per_s:,.0f}", *latencies, *costs, results.failed, *ratios))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.models", description="Model gateway overhead.")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each workload; streams last twice that")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="the systems to measure, as named in the output")
    parser.add_argument("--litellm", metavar="BIN", help="path of litellm in a separate environment")
    options = parser.parse_args()
    systems.isolate()
    starts, cores, stolen = available(options.litellm), psutil.Process().cpu_affinity(), StealMeter()
    if unknown := set(options.only or ()) - starts.keys():
        parser.error(f"{', '.join(sorted(unknown))} is not available; choose from {', '.join(starts)}")
    measured = {name: measure(starts[name], options.seconds, cores) for name in options.only or starts}
    for workload in workloads(options.seconds):
        show(workload, {name: by_workload[workload] for name, by_workload in measured.items()})
    versions = ", ".join(" ".join(router) for router in systems.installed_routers().items())
    print(f"\nLatencies are to the first token; ratios are of CPU time. Routers: {versions or 'none; run make bench'}.")
    print(f"Load now {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.{stolen.summary()}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
