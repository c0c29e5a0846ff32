"""Measures the cost of a replicated write to the leader, followers and caller, in load-insensitive units.

    python -m benchmarks.consensus.calls [WRITES] [--functions]

Reports Python calls, C calls, CPU time and thread sleeps per write, with 1, 16 and 256 in flight, on ZeroMQ with a mesh
key. Heartbeats and gossip are included. Calls are counted in a separate run because profiling is slow. `--functions`
lists the functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import cProfile
import os
import pstats
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from subprocess import Popen
from typing import Any

from benchmarks.consensus import node
from benchmarks.consensus.__main__ import children, line, spawn
from benchmarks.measure import drive
from benchmarks.transports import environment
from meshnode.core.runtime.event_loop import run

MODULE = "benchmarks.consensus.calls"
LOADS = (1, 16, 256)


async def serve(name: str, folder: str, *seeds: str) -> None:
    """Run a node. SIGUSR1 starts profiling; SIGUSR2 writes the profile to FOLDER.calls."""
    profile = cProfile.Profile()

    def leave() -> None:
        profile.disable()
        profile.dump_stats(f"{folder}.new")
        profile.clear()
        os.rename(f"{folder}.new", f"{folder}.calls")

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, profile.enable)
    loop.add_signal_handler(signal.SIGUSR2, leave)
    await node.serve(name, folder, *seeds)


def used(pid: int) -> tuple[float, int]:
    """Return a process's CPU time in microseconds and its voluntary context switches."""
    time_us, sleeps = 0.0, 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        time_us += int((task / "schedstat").read_text().split()[0]) / 1000
        status = (task / "status").read_text()
        sleeps += int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return time_us, sleeps


async def counted(folder: Path, processes: dict[str, Popen[str]], work: Callable[[], Any]) -> dict[str, pstats.Stats]:
    """Profile every process while `work` runs."""
    for name, process in processes.items():
        folder.joinpath(f"{name}.calls").unlink(missing_ok=True)
        process.send_signal(signal.SIGUSR1)
    await asyncio.sleep(0.1)
    profile = cProfile.Profile()
    profile.enable()
    await work()
    profile.disable()
    for process in processes.values():
        process.send_signal(signal.SIGUSR2)
    found = {"caller": pstats.Stats(profile)}
    for name in processes:
        while not folder.joinpath(f"{name}.calls").exists():  # noqa: ASYNC110 - polls for a file
            await asyncio.sleep(0.01)
        found[name] = pstats.Stats(str(folder / f"{name}.calls"))
    return found


def calls(stats: pstats.Stats) -> tuple[int, int]:
    """Return the numbers of Python and C calls."""
    rows: dict[tuple[str, int, str], Any] = stats.stats  # type: ignore[attr-defined]  # not in the stubs
    in_c = sum(row[1] for (file, _, _), row in rows.items() if file == "~")
    return sum(row[1] for row in rows.values()) - in_c, in_c


def show_functions(stats: pstats.Stats, count: int) -> None:
    """Print the functions called at least once per ten writes."""
    rows: dict[tuple[str, int, str], Any] = stats.stats  # type: ignore[attr-defined]  # not in the stubs
    for (file, number, name), row in sorted(rows.items(), key=lambda item: -item[1][1]):
        if row[1] * 10 >= count:
            where = f"{os.path.relpath(file)}:{number}" if file != "~" else "in C"
            print(f"    {row[1] / count:6.2f}  {row[2] / count * 1e6:7.1f} us  {name}  {where}")


async def measure(folder: Path, processes: dict[str, Popen[str]], seed: str, writes: int, *, functions: bool) -> None:
    """Print a line for each process and load."""
    async with node.client(seed) as client:
        variables, value = client.variables, "x" * 64

        done = 0

        async def write() -> None:
            nonlocal done
            done += 1
            await variables.set(node.VARIABLE, value)

        await drive(write, in_flight=16, count=2_000)
        leader = client.status()["leader"]
        names = {member.node_id: member.name for member in client.members()}
        roles = {name: "leader" if name == names[leader] else "follower" for name in processes} | {"caller": "caller"}
        pids = {name: process.pid for name, process in processes.items()} | {"caller": os.getpid()}
        for in_flight in LOADS:
            before, done = {name: used(pid) for name, pid in pids.items()}, 0
            await drive(write, in_flight=in_flight, count=writes)
            after, timed, done = {name: used(pid) for name, pid in pids.items()}, done, 0
            found = await counted(folder, processes, lambda n=in_flight: drive(write, in_flight=n, count=writes))
            for name, stats in found.items():
                in_python, in_c = calls(stats)
                time_us, sleeps = (b - a for a, b in zip(before[name], after[name], strict=True))
                each = f"{in_python / done:6.1f} calls  {in_c / done:6.1f} in C  {time_us / timed:6.0f} us"
                print(f"{in_flight:>3} in flight  {roles[name]:<9}{each}  {sleeps / timed:5.2f} sleeps", flush=True)
                if functions:
                    show_functions(stats, done)


def main(writes: int, *, functions: bool) -> None:
    """Three nodes, and this process as the caller."""
    with tempfile.TemporaryDirectory() as folder, children() as started, contextlib.suppress(KeyboardInterrupt):
        processes: dict[str, Popen[str]] = {}
        seeds: list[str] = []
        for names in (("n1",), ("n2", "n3")):  # two alone would not both vote
            for name in names:
                processes[name] = spawn(MODULE, "serve", name, f"{folder}/{name}", *seeds)
                started.append(processes[name])
            found = [line(processes[name]) for name in names]
            seeds = seeds or found
        run(measure(Path(folder), processes, seeds[0], writes, functions=functions))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve", name, folder, *seeds]:
            run(serve(name, folder, *seeds))
        case arguments:
            counts = [int(each) for each in arguments if each.isdecimal()]
            with environment("zeromq") as env:
                os.environ.update(env)
                main(*(counts or [2_000]), functions="--functions" in arguments)
