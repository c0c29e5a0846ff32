"""Replicated writes and reads: meshnode beside etcd and PySyncObj, three servers each, in the same run.

    python -m benchmarks.consensus [ROUNDS [FAILOVERS]] [--quick]

meshnode runs with a mesh key, on ZeroMQ alone and with direct links; etcd runs without TLS. `--quick` measures only
writes, with 1 and 256 in flight.

meshnode and etcd sync every write to disk, PySyncObj none. Values are 64 bytes; the servers and the one client share
this machine. Rounds alternate between the systems, figures are medians, and only ratios mean much on a busy machine.
Needs `etcd` and `h2load` (Debian: etcd-server, nghttp2-client) and `pysyncobj`; what is missing is left out.

A lone write is six stretches of Python that run once after each wake-up, with cold caches: what takes 10 us in a loop
takes 40 to 90 there. So these make no difference beyond the noise: compiling the core, the channels and the replica
with mypyc (7 % for a lone write, none under load), huge pages, fewer collections of garbage, another switch interval,
telling of commits later, and a processor for each process.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from benchmarks.measure import Rate, StealMeter, median, ratios
from benchmarks.transports import MODES, environment

NODE = "benchmarks.consensus.node"
LOADS = ((1, 1_000), (16, 6_000), (256, 20_000), (1024, 30_000))


@contextlib.contextmanager
def children() -> Iterator[list[subprocess.Popen[str]]]:
    """Yield a list of processes to terminate on exit."""
    started: list[subprocess.Popen[str]] = []
    try:
        yield started
    finally:
        for process in started:
            process.terminate()
        for process in started:
            process.wait(20)
            for pipe in (process.stdout, process.stdin):
                if pipe is not None:
                    pipe.close()


def spawn(*arguments: str, env: dict[str, str] | None = None) -> subprocess.Popen[str]:
    """Start a Python module with stdout piped."""
    return subprocess.Popen([sys.executable, "-m", *arguments], stdout=subprocess.PIPE, text=True, env=env)


def line(process: subprocess.Popen[str]) -> str:
    """Read the process's next output line."""
    assert process.stdout is not None
    return process.stdout.readline().strip()


class Meshnode:
    """Three nodes with data directories."""

    def __init__(self, stack: contextlib.ExitStack, mode: str) -> None:
        self.name = mode
        self.env = stack.enter_context(environment(mode))
        self.folder = stack.enter_context(tempfile.TemporaryDirectory())
        self.started = stack.enter_context(children())
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.seeds: dict[str, str] = {}
        for names in (["n1"], ["n2", "n3"]):
            self.start(*names)

    def start(self, *names: str) -> None:
        """Start or restart nodes and wait until they are voters."""
        seeds = list(self.seeds.values())[:1]
        for name in names:
            self.nodes[name] = spawn(NODE, "serve", name, f"{self.folder}/{name}", *seeds, env=self.env)
            self.started.append(self.nodes[name])
        for name in names:
            self.seeds[name] = line(self.nodes[name])

    def run(self, in_flight: int, count: int, what: str = "write") -> Rate:
        """Run one workload from a separate client process."""
        command = [sys.executable, "-m", NODE, "drive", self.seeds["n1"], str(in_flight), str(count), what]
        done = subprocess.run(command, capture_output=True, text=True, check=True, env=self.env)
        return Rate(**json.loads(done.stdout))

    def failover(self) -> float:
        """Seconds from the kill of the leader to the next acknowledged write. The leader is started again."""
        with children() as started:
            client = spawn(NODE, "failover", next(iter(self.seeds.values())), env=self.env)
            started.append(client)
            name = line(client)
            self.nodes[name].kill()
            self.nodes[name].wait()
            longest: float = json.loads(line(client))["longest_s"]
        del self.seeds[name]
        self.start(name)
        return longest


class Etcd:
    """Three etcd servers, driven by h2load on KV/Put."""

    name = "etcd"

    def __init__(self, stack: contextlib.ExitStack) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        started = stack.enter_context(children())
        cluster = ",".join(f"n{i}=http://127.0.0.1:2{i}380" for i in (1, 2, 3))
        for i in (1, 2, 3):
            client, peer = f"http://127.0.0.1:2{i}379", f"http://127.0.0.1:2{i}380"
            command = ["etcd", "--name", f"n{i}", "--data-dir", f"{folder}/{i}", "--initial-cluster", cluster]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            started.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, text=True))
        self.request = Path(folder, "put.bin")
        body = b"\x0a\x0btemperature\x12\x40" + b"x" * 64  # etcdserverpb.PutRequest: key, value
        self.request.write_bytes(b"\x00" + len(body).to_bytes(4, "big") + body)
        self.port = self._leader_port()

    def run(self, in_flight: int, count: int) -> Rate:
        """Run one workload."""
        log = self.request.with_name("times")
        log.unlink(missing_ok=True)  # h2load appends
        connections = max(1, in_flight // 64) if in_flight > 16 else 1
        command = ["h2load", "-n", str(count), "-c", str(connections), "-m", str(in_flight // connections)]
        command += ["-H", "content-type: application/grpc", "-H", "te: trailers", "-d", str(self.request)]
        command += ["--log-file", str(log), f"http://127.0.0.1:{self.port}/etcdserverpb.KV/Put"]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        rate = re.search(r"finished in .*?, ([\d.]+) req/s", output)
        assert rate is not None
        times_us = sorted(int(line.split()[2]) for line in log.read_text().splitlines())  # begun at, status, time
        return Rate(float(rate[1]), times_us[len(times_us) // 2], times_us[int(len(times_us) * 0.99)])

    def _leader_port(self) -> int:
        end = time.monotonic() + 20
        while time.monotonic() < end:
            for port in (21379, 22379, 23379):
                with contextlib.suppress(OSError):
                    text = urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read().decode()
                    if re.search(r"^etcd_server_is_leader 1", text, re.M):
                        return port
            time.sleep(0.2)
        raise RuntimeError("etcd elected no leader in 20 s")


def show(name: str, what: str, in_flight: int, runs: list[Rate]) -> None:
    """Print the medians."""
    rate = median(runs)
    times = f"p50 {rate.p50_us:>6.0f} us  p99 {rate.p99_us:>6.0f} us"
    print(f"{name:<10} {what:<6} {in_flight:>5} in flight {rate.per_s:>9.0f}/s  {times}", flush=True)


def compare_writes(systems: list[Meshnode | Etcd], in_flight: int, count: int, rounds: int) -> None:
    """Print each system's medians for one load, and their ratios to etcd."""
    runs: dict[str, list[Rate]] = {system.name: [] for system in systems}
    for _ in range(rounds):
        for system in systems:
            runs[system.name].append(system.run(in_flight, count))
    for name, measured in runs.items():
        show(name, "write", in_flight, measured)
    etcd = runs.pop("etcd", None)
    if etcd is not None and min(run.per_s for run in etcd) > 0:
        for name, measured in runs.items():
            print(f"{'':<10} {name} / etcd: {ratios(measured, etcd)}")


def main() -> None:
    """Print a table, and the ratios."""
    parser = argparse.ArgumentParser(description="Replicated writes and reads.")
    parser.add_argument("rounds", type=int, nargs="?", default=5)
    parser.add_argument("failovers", type=int, nargs="?", default=5)
    parser.add_argument("--quick", action="store_true", help="only writes, with 1 and 256 in flight")
    options = parser.parse_args()
    print(f"load before: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    stolen = StealMeter()
    with contextlib.ExitStack() as stack:
        meshes = [Meshnode(stack, mode) for mode in MODES]
        anchors = [Etcd(stack)] if shutil.which("etcd") and shutil.which("h2load") else []
        for in_flight, count in LOADS:
            if not options.quick or in_flight in (1, 256):
                compare_writes([*meshes, *anchors], in_flight, count, options.rounds)
        for mesh in [] if options.quick else meshes:
            show(mesh.name, "read", 256, [mesh.run(256, 60_000, "read") for _ in range(options.rounds)])
            pauses = sorted(mesh.failover() * 1000 for _ in range(options.failovers))
            found = f"median {statistics.median(pauses):.0f} ms, longest {pauses[-1]:.0f} ms of {len(pauses)}"
            print(f"{mesh.name:<10} next commit after kill -9 of the leader: {found}")
    if not options.quick:
        with contextlib.suppress(ImportError):
            from benchmarks.consensus import pysyncobj_store

            for in_flight, rate_per_s in pysyncobj_store.measure():
                print(f"PySyncObj  write  {in_flight:>5} in flight {rate_per_s:>9.0f}/s  (nothing synced)", flush=True)
    print(f"load after: {os.getloadavg()[0]:.1f}.{stolen.summary()}")


if __name__ == "__main__":
    main()
