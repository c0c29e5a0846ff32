"""Measures how flooding one kind of traffic affects the others.

`python -m benchmarks.isolation [--quick] [--rounds N] [--seconds S] [--chart PATH] [--docs PATH] [--delay MS]`

Three arms carry the same traffic between two processes on loopback: (A) one shared socket, (A4) four identical sockets
with mixed traffic, (B) the four channels. Coordination probes (50/s) and real_time probes (100/s) are timed from their
scheduled send time. The floods are 256-byte telemetry at 50, 90 and 120 % of arm B's capacity, and inference bodies of
64 KiB (64 in flight) and 1 MiB (16). Arms and floods alternate, and each round starts with the idle baseline. `--delay`
adds a relay with that round-trip time.

Percentiles pool all rounds, because one round has too few probes for a p99. With about 450 and 900 probes, the p99 is
the fifth and tenth slowest. Ratios have a 90 % bootstrap interval over rounds; a wide one means that the run was too
short or noisy.

CPU steal lasts 3 to 60 ms, and a single 15 ms pause would set the p99. Probes scheduled near steal (see
`benchmarks.cpu_steal`) are therefore excluded in all arms, regardless of their latency; longer backlogs still count.
The table shows the excluded fraction: if it is much higher under floods than when idle, the results are optimistic.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.chart import bars
from benchmarks.cpu_steal import Canaries
from benchmarks.isolation_arms import SPECS, TITLES
from benchmarks.isolation_outcomes import FLOODS, IDLE, PROBES, Flood, Outcome, Outcomes, table, verdict
from benchmarks.measure import StealMeter, process, put


class Client:
    """The probing process of one arm."""

    def __init__(self, child: subprocess.Popen[str]) -> None:
        self._child = child

    def run(self, flood: Flood, rate: float, seconds: float) -> dict[str, Any]:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        wish = {"flood": flood.kind, "rate": rate, "body": flood.body, "window": flood.window, "seconds": seconds}
        self._child.stdin.write(json.dumps(wish) + "\n")
        self._child.stdin.flush()
        line = self._child.stdout.readline()
        if not line:
            raise RuntimeError(f"the probing process ended during {flood.title}")
        piece: dict[str, Any] = json.loads(line)
        return piece


@contextmanager
def client(arm: str, addresses: str) -> Iterator[Client]:
    """The probing process, connected to its server."""
    command = [sys.executable, "-m", "benchmarks.isolation_peers", arm, "probe", addresses]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        if child.stdout.readline().strip() != "ready":
            raise RuntimeError(f"the probing process of arm {arm} did not start")
        try:
            yield Client(child)
        finally:
            assert child.stdin is not None
            child.stdin.close()
            child.wait(10)


def capacity(flooding: Client, seconds: float) -> float:
    """Measure an arm's telemetry capacity in messages per second."""
    everything = Flood("unthrottled", "telemetry")
    pieces = [flooding.run(everything, 0, seconds / 2) for _ in range(3)]
    return statistics.median(piece["bytes_per_s"] for piece in pieces) / everything.body


def measure(rounds: int, seconds: float, delay_s: float) -> Outcomes:
    """Outcomes by arm and flood title."""
    outcomes = {(arm, flood.title): Outcome() for arm in SPECS for flood in FLOODS}
    with ExitStack() as stack:
        canaries = stack.enter_context(Canaries())
        clients = {}
        for arm in SPECS:
            addresses = stack.enter_context(process("benchmarks.isolation_peers", arm, "serve"))
            if delay_s:
                addresses = stack.enter_context(delayed(addresses, delay_s))
            clients[arm] = stack.enter_context(client(arm, addresses))
        telemetry = capacity(clients["B"], seconds)
        print(f"arm B capacity: {telemetry:,.0f} telemetry messages/s of {IDLE.body} bytes", flush=True)
        if not canaries.real_time:
            print("real-time scheduling is unavailable, so CPU steal is not detected")
        for _ in range(rounds):
            for flood in FLOODS:
                for arm in SPECS:
                    canaries.absences()
                    piece = clients[arm].run(flood, telemetry * flood.share / 100, seconds)
                    outcomes[arm, flood.title].add(piece, canaries.absences())
    return outcomes


@contextmanager
def delayed(addresses: str, delay_s: float) -> Iterator[str]:
    """Yield the addresses of a relay process that adds a round-trip time of `delay_s`."""
    with process("tests.support.relay", str(delay_s / 2), addresses) as behind:
        yield behind


def chart(outcomes: Outcomes, path: Path) -> None:
    """Write a bar chart of the p99 latencies."""
    panels = {
        f"{probe}: p99 of the round trip, ms": {
            flood.title: {TITLES[arm]: outcomes[arm, flood.title].at(probe, 0.99) * 1000 for arm in SPECS}
            for flood in FLOODS
        }
        for probe in PROBES
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(bars("What a flood on one channel does to the others", panels))


def main() -> None:
    parser = argparse.ArgumentParser(description="Isolation of channels.")
    parser.add_argument("--quick", action="store_true", help="one round, about 40 s, no chart")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=1.2, help="duration per flood, arm and round")
    parser.add_argument("--chart", type=Path, default=Path("benchmarks/isolation.svg"))
    parser.add_argument("--docs", type=Path, help="also write the ratios to this document")
    parser.add_argument("--delay", type=float, default=0.0, metavar="MS", help="round trip of a relay in between")
    options = parser.parse_args()
    rounds = 1 if options.quick else options.rounds
    load, stolen = os.getloadavg()[0], StealMeter()
    outcomes = measure(rounds, options.seconds, options.delay / 1000)
    left_out = sum(one.left_out for one in outcomes.values()) / sum(one.probes for one in outcomes.values())
    how = (
        f"{rounds} rounds of {options.seconds:g} s. {left_out:.0%} of the probes were left out because a CPU was "
        f"descheduled. Load of the machine, {os.cpu_count()} cores: {load:.1f} before, {os.getloadavg()[0]:.1f} after."
        f"{stolen.summary()}"
    )
    report = "\n".join(f"- {line}" for line in verdict(outcomes).splitlines())
    print(table(outcomes), report, how, sep="\n\n")
    if not options.quick and not options.delay:
        chart(outcomes, options.chart)
        print(f"chart: {options.chart}")
        if options.docs is not None:
            put(options.docs, "isolation", report)
            print(f"table: {options.docs}")


if __name__ == "__main__":
    main()
