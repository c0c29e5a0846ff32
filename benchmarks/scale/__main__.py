"""Simulates meshes of several sizes, and prints the table of README.md beside it. Exits with 1 if a bound is missed."""

from __future__ import annotations

import argparse
import sys
import time

from tests.simulation.scale.world import Report, Usage, simulate

MAX_IDLE_BYTES_S = 4000
MAX_WITHDRAWAL_S = 5.0


def _cell(bytes_s: float, cores: float) -> str:
    return f"{bytes_s / 1000:,.1f} kB/s, {100 * cores:.2f} %"


def _usage(phase: str, usage: Usage) -> dict[str, str]:
    channels = ", ".join(f"{name} {size / 1000:,.1f}" for name, size in usage.bytes_s_by_channel.items())
    return {
        f"{phase}: mean node": _cell(usage.bytes_s, usage.cores),
        f"{phase}: mean kB/s by channel": channels,
        f"{phase}: leader": _cell(usage.leader_bytes_s, usage.leader_cores),
    }


def _column(report: Report) -> dict[str, str]:
    return {
        **_usage("idle", report.idle),
        "99 % know of a withdrawal": f"{report.withdrawal_s:.2f} s",
        **_usage("busy", report.busy),
        "busy: coordinator": _cell(report.busy.coordinator_bytes_s, report.busy.coordinator_cores),
        "rows per second; retries": f"{report.rows_s:,.0f}; {report.retries:,}",
        "all agree after the run": f"{report.healing_s:.0f} s",
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=[10, 100, 1000], metavar="SIZE", help="at least 10")
    parser.add_argument("--seed", type=int, default=2)
    parser.add_argument("--busy-s", type=float, default=5.0, help="virtual seconds of work for all slots")
    options = parser.parse_args()
    is_met = True
    for size in options.sizes:
        began = time.process_time()
        report = simulate(size, options.seed, busy_s=options.busy_s, progress=lambda line: print(line, flush=True))
        print(f"\n| simulated | {size:,} nodes |\n|---|---|")
        for name, value in _column(report).items():
            print(f"| {name} | {value} |")
        print(f"\nthe simulation took {time.process_time() - began:.0f} s of processor time\n", flush=True)
        is_met = is_met and report.idle.bytes_s < MAX_IDLE_BYTES_S and report.withdrawal_s <= MAX_WITHDRAWAL_S
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
