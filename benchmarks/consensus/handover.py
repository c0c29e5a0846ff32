"""The handover of a held name, beside `etcdctl lock`: `python -m benchmarks.consensus.handover [RELEASES [KILLS]]`.

Each system has three servers that sync to disk. The holder and the waiter are client processes, which print a line once
they have the name. The time runs from a signal to the holder, SIGINT for a release or SIGKILL, to the waiter's line.
The systems take turns, in a loopback-only network namespace. Needs Linux; etcd is skipped unless it is on the PATH.
"""

from __future__ import annotations

import asyncio
import os
import random
import select
import shutil
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

from benchmarks.consensus.__main__ import Etcd, Meshnode
from benchmarks.consensus.node import client
from meshnode.core.runtime.event_loop import run

MODULE = "benchmarks.consensus.handover"
TTL_S = 5
START_S = 1.0  # for a client that has joined to begin waiting


async def hold(seed: str) -> None:
    """Hold the name until SIGINT, as `etcdctl lock` does."""
    interrupted = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, interrupted.set)
    async with client(seed) as node:
        print("joined", flush=True)
        async with node.hold("scheduler", ttl_s=TTL_S) as session:
            print(session.token, flush=True)
            await interrupted.wait()
        await asyncio.sleep(0.1)  # a node usually outlives its hold, so its shutdown is not measured


def spawn(stack: ExitStack, command: list[str]) -> subprocess.Popen[bytes]:
    child = stack.enter_context(subprocess.Popen(command, bufsize=0, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
    stack.callback(child.kill)
    if MODULE in command:
        wait_for_line(child)
    return child


def wait_for_line(child: subprocess.Popen[bytes]) -> None:
    assert child.stdout is not None
    if not select.select([child.stdout], [], [], 60)[0] or not child.stdout.readline():
        raise RuntimeError(f"{child.args!r} printed nothing")


def measure(releases: int = 30, kills: int = 15) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with ExitStack() as stack:
        mesh = Meshnode(stack, "direct")
        os.environ.update(mesh.env)
        commands = {"meshnode hold": [sys.executable, "-m", MODULE, "hold", mesh.seeds["n1"]]}
        if shutil.which("etcd") and shutil.which("etcdctl"):
            leader = f"--endpoints=127.0.0.1:{Etcd(stack).port}"
            commands["etcdctl lock"] = ["etcdctl", leader, "lock", f"--ttl={TTL_S}", "scheduler"]
        holders = {system: spawn(stack, command) for system, command in commands.items()}
        for holder in holders.values():
            wait_for_line(holder)
        for event, number, rounds in (("release", signal.SIGINT, releases), ("kill", signal.SIGKILL, kills)):
            times_ms: dict[str, list[float]] = {}
            for _ in range(rounds):
                waiters = {system: spawn(stack, command) for system, command in commands.items()}
                time.sleep(START_S)
                for system, waiter in waiters.items():
                    time.sleep(random.uniform(0, TTL_S / 3 if event == "kill" else 0.25))  # any phase of the timers
                    began = time.perf_counter()
                    holders[system].send_signal(number)
                    wait_for_line(waiter)
                    times_ms.setdefault(system, []).append((time.perf_counter() - began) * 1000)
                    holders[system].wait()
                holders = waiters
            for system, times in times_ms.items():
                spread = f"{min(times):.1f} to {max(times):.1f}"
                print(f"{event:<8} {system:<14} median {statistics.median(times):.1f} ms ({spread})", flush=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["hold", seed]:
            run(hold(seed))
        case ["isolated", *counts]:
            measure(*map(int, counts))
        case counts:
            isolated = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]
            sys.exit(subprocess.run([*isolated, sys.executable, "-m", MODULE, "isolated", *counts]).returncode)
