"""Detects CPU steal, which distorts latency benchmarks on virtual machines.

One real-time process per CPU wakes every millisecond. Ordinary programs cannot delay it, so a late wake-up means that
the hypervisor took the CPU. (Kernel delays stay below `NOTED_S`.) Detection is independent of the measurement, so
dropping samples from those intervals does not select by outcome.

Call `Canaries.absences` before a measurement to reset it, and afterwards to get the intervals. Real-time scheduling
needs root or CAP_SYS_NICE; without it nothing is reported, because load would look like steal.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import time
from typing import Self

EVERY_S = 0.001
#: Shorter delays are attributed to the kernel.
NOTED_S = 0.001


class Canaries:
    """One steal detector process per available CPU."""

    def __init__(self) -> None:
        self.real_time = False  # whether real-time scheduling was granted
        self._children: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        if hasattr(os, "sched_setscheduler"):
            for processor in sorted(os.sched_getaffinity(0)):
                command = [sys.executable, "-m", "benchmarks.cpu_steal", str(processor)]
                child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
                self._children.append(child)
            privileged = [json.loads(_line(child)) for child in self._children]
            self.real_time = all(privileged)
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            assert child.stdin is not None
            child.stdin.close()
            child.wait(10)
            assert child.stdout is not None
            child.stdout.close()

    def absences(self) -> list[tuple[float, float]]:
        """Return the steal intervals of all CPUs since the last call, unordered, as monotonic (start, end) times."""
        reports = [json.loads(_ask(child)) for child in self._children]
        return [(begin, end) for absences in reports for begin, end in absences] if self.real_time else []


def watch(processor: int) -> None:
    """Run a detector: print whether it is privileged, then the new steal intervals for each input line."""
    os.sched_setaffinity(0, {processor})
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(10))
    except OSError:
        privileged = False
    else:
        privileged = True
    print(json.dumps(privileged), flush=True)
    absences: list[tuple[float, float]] = []
    due = time.monotonic()
    while True:
        due += EVERY_S
        asked, _, _ = select.select([sys.stdin], [], [], max(0.0, due - time.monotonic()))
        now = time.monotonic()
        if now - due > NOTED_S:
            absences.append((due, now))
            due = now
        if asked:
            due = now
            if not sys.stdin.readline():
                return
            print(json.dumps(absences), flush=True)
            absences.clear()


def _ask(child: subprocess.Popen[str]) -> str:
    assert child.stdin is not None
    child.stdin.write("\n")
    child.stdin.flush()
    return _line(child)


def _line(child: subprocess.Popen[str]) -> str:
    assert child.stdout is not None
    line = child.stdout.readline()
    if not line:
        raise RuntimeError("a canary ended")
    return line


if __name__ == "__main__":
    watch(int(sys.argv[1]))
