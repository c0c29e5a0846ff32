"""Measures plain TCP latency during channel floods, as a lower bound for `benchmarks.isolation`.

`python -m benchmarks.isolation_baseline [--rounds N] [--seconds S]`. Two dedicated threads echo 16 bytes 200 times per
second. Any added latency is CPU scheduling delay, which no prioritization within a node could avoid.
"""

from __future__ import annotations

import argparse
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.cpu_steal import Canaries
from benchmarks.isolation import capacity, client
from benchmarks.isolation_outcomes import FLOODS, IDLE, Flood, Outcome, latency_ratio
from benchmarks.measure import process
from channels.thread_priority import set_time_slice

EVERY_S = 0.005
#: Linux's shortest time slice, which urgent channel threads also request.
SLICE_S = 0.0001


def echo() -> None:
    """Echo data on one connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(server.getsockname()[1], flush=True)
        connection, _ = server.accept()
    set_time_slice(0, SLICE_S)
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := connection.recv(64):
            connection.sendall(data)


def probes(connection: socket.socket, seconds: float) -> list[tuple[float, float]]:
    """Return each probe's scheduled time and its latency from that time."""
    due = time.monotonic() + EVERY_S
    until, took = due + seconds, []
    while due < until:
        time.sleep(max(0.0, due - time.monotonic()))
        connection.sendall(bytes(16))
        connection.recv(64)
        took.append((due, time.monotonic() - due))
        due += EVERY_S
    return took


def measure(rounds: int, seconds: float) -> dict[Flood, Outcome]:
    """Measure plain TCP round trips, recording them as the real_time probe."""
    outcomes = {flood: Outcome() for flood in FLOODS}
    with (
        Canaries() as canaries,
        process("benchmarks.isolation_peers", "B", "serve") as addresses,
        client("B", addresses) as flooding,
        process("benchmarks.isolation_baseline", "--echo") as port,
        socket.create_connection(("127.0.0.1", int(port))) as connection,
        ThreadPoolExecutor(1) as beside,
    ):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_time_slice(0, SLICE_S)
        telemetry = capacity(flooding, seconds)
        for _ in range(rounds):
            for flood, outcome in outcomes.items():
                canaries.absences()
                flooded = beside.submit(flooding.run, flood, telemetry * flood.share / 100, seconds)
                plain = probes(connection, seconds)
                outcome.add({**flooded.result(), "real_time": plain}, canaries.absences())
    return outcomes


def main() -> None:
    parser = argparse.ArgumentParser(description="Plain TCP latency during channel floods.")
    parser.add_argument("--echo", action="store_true", help="run the echo server")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=1.2, help="duration per flood and round")
    options = parser.parse_args()
    if options.echo:
        echo()
        return
    outcomes = measure(options.rounds, options.seconds)
    for flood, outcome in outcomes.items():
        times = " / ".join(f"{outcome.at('real_time', quantile) * 1e3:.2f}" for quantile in (0.5, 0.99))
        ratio = "" if flood is IDLE else f"   p99 {latency_ratio(outcome, outcomes[IDLE], 'real_time')}x idle"
        print(f"{flood.title:<18} p50 / p99 {times} ms{ratio}")


if __name__ == "__main__":
    main()
