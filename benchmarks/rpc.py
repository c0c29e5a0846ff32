"""Compares full-stack RPC with nats-py and pyzmq, between two processes on loopback.

All send 64 bytes; meshnode also sends a three-field dictionary. meshnode uses a mesh key, on ZeroMQ alone and with
direct links; the baselines are unencrypted.

`python -m benchmarks.rpc [ROUNDS]` alternates the systems (5 rounds by default) and prints medians and ratios.
"""

from __future__ import annotations

import importlib.util
import shutil
import sys

from benchmarks.measure import Rate, median, process, ratios
from benchmarks.transports import MODES, environment

WINDOWS = {1: 5_000, 256: 40_000}  # in flight: calls a run
OURS = tuple(f"{peer} {mode}" for mode in MODES for peer in ("meshnode", "dictionary"))


def systems() -> list[str]:
    with_nats = importlib.util.find_spec("nats") is not None and shutil.which("nats-server") is not None
    return [*OURS, "nats", "pyzmq"] if with_nats else [*OURS, "pyzmq"]


def once(system: str, in_flight: int, count: int) -> Rate:
    peer, _, mode = system.partition(" ")
    with (
        environment(mode) as env,
        process("benchmarks.rpc_peers", peer, "serve", env=env) as address,
        process("benchmarks.rpc_peers", peer, "drive", address, str(in_flight), str(count), env=env) as line,
    ):
        return Rate(*map(float, line.split()))


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    for in_flight, count in WINDOWS.items():
        runs: dict[str, list[Rate]] = {system: [] for system in systems()}
        for _ in range(rounds):
            for system, taken in runs.items():
                taken.append(once(system, in_flight, count))
        medians = {system: median(taken) for system, taken in runs.items()}
        print(f"\n{in_flight} in flight, median of {rounds} alternated runs")
        for system, rate in medians.items():
            line = f"  {system:<17} {rate.per_s:>10,.0f}/s   p50 {rate.p50_us:>7,.0f} us   p99 {rate.p99_us:>7,.0f} us"
            for name, anchor in runs.items():
                if system in OURS and name not in OURS:
                    line += f"   {name}: {ratios(runs[system], anchor)}"
            print(line, flush=True)


if __name__ == "__main__":
    main()
