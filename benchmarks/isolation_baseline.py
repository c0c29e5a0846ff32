"""The floor under `benchmarks.isolation`: what floods over the four channels do to plain TCP beside them.

`python -m benchmarks.isolation_baseline [--rounds N] [--seconds S]`. Two threads of their own send 16 bytes there and
back 200 times a second, and do nothing else. What these wait longer beside a flood than on an idle machine, they wait
for a processor: no order of work on a node's loop could spare an urgent message that.
"""

from __future__ import annotations

import argparse
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.cpu_steal import Canaries
from benchmarks.isolation import capacity, client
from benchmarks.isolation_outcomes import FLOODS, IDLE, Flood, Outcome, times_idle
from benchmarks.measure import process
from channels.thread_priority import set_time_slice

EVERY_S = 0.005
#: The shortest time slice that Linux grants: as a channel's urgent threads ask for.
SLICE_S = 0.0001


def echo() -> None:
    """Send back what comes over one connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(server.getsockname()[1], flush=True)
        connection, _ = server.accept()
    set_time_slice(0, SLICE_S)
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := connection.recv(64):
            connection.sendall(data)


def probes(connection: socket.socket, seconds: float) -> list[tuple[float, float]]:
    """When each probe was due, and how long it took from then on."""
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
    """Plain TCP's round trips, in the place of real_time's."""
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
    parser = argparse.ArgumentParser(description="What floods do to plain TCP beside them.")
    parser.add_argument("--echo", action="store_true", help="be the other side")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=1.2, help="of each flood in each round")
    options = parser.parse_args()
    if options.echo:
        echo()
        return
    outcomes = measure(options.rounds, options.seconds)
    for flood, outcome in outcomes.items():
        times = " / ".join(f"{outcome.at('real_time', quantile) * 1e3:.2f}" for quantile in (0.5, 0.99))
        ratio = "" if flood is IDLE else f"   p99 {times_idle(outcome, outcomes[IDLE], 'real_time')}x idle"
        print(f"{flood.title:<18} p50 / p99 {times} ms{ratio}")


if __name__ == "__main__":
    main()
