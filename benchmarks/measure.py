"""Shared benchmark helpers: load generation, medians and server subprocesses."""

from __future__ import annotations

import asyncio
import io
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Rate:
    """One run: calls per second, and latencies in microseconds."""

    per_s: float
    p50_us: float
    p99_us: float


async def drive(call: Callable[[], Awaitable[object]], *, in_flight: int, count: int, warm_up: int = 200) -> Rate:
    """Make `count` calls, `in_flight` at a time."""
    for _ in range(warm_up):
        await call()
    left, latencies = count, []

    async def caller() -> None:
        nonlocal left
        while left > 0:
            left -= 1
            start = time.perf_counter()
            await call()
            latencies.append(time.perf_counter() - start)

    start = time.perf_counter()
    await asyncio.gather(*(caller() for _ in range(in_flight)))
    elapsed = time.perf_counter() - start
    latencies.sort()
    done = len(latencies)
    return Rate(done / elapsed, latencies[done // 2] * 1e6, latencies[int(done * 0.99)] * 1e6)


def median(runs: list[Rate]) -> Rate:
    """Return the median of each statistic over the runs."""
    return Rate(*(statistics.median(getattr(run, field) for run in runs) for field in ("per_s", "p50_us", "p99_us")))


def ratios(ours: list[Rate], theirs: list[Rate]) -> str:
    """Format the median and the range of the rounds' ratios, for the rate and for the median latency."""

    def spread(field: str) -> str:
        each = [getattr(one, field) / getattr(other, field) for one, other in zip(ours, theirs, strict=True)]
        return f"{statistics.median(each):.2f}x ({min(each):.2f} to {max(each):.2f})"

    return f"rate {spread('per_s')}, p50 {spread('p50_us')}"


@contextmanager
def process(*arguments: str, env: dict[str, str] | None = None) -> Iterator[str]:
    """Run `python -m …`, yield its first output line (its address), and terminate it on exit."""
    child = subprocess.Popen([sys.executable, "-m", *arguments], stdout=subprocess.PIPE, text=True, env=env)
    try:
        assert child.stdout is not None
        line = child.stdout.readline().strip()
        if not line:
            raise RuntimeError(f"{' '.join(arguments)} ended before it served")
        yield line
    finally:
        child.terminate()
        child.wait(10)
        if child.stdout is not None:
            child.stdout.close()


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress stdout and stderr."""
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        yield


class StealMeter:
    """Measures the fraction of CPU time stolen by the hypervisor since construction."""

    def __init__(self) -> None:
        self._before = _processor_times()

    def summary(self) -> str:
        """Return a sentence for a table footer; empty if steal time is unavailable."""
        spent = [after - before for before, after in zip(self._before, _processor_times(), strict=True)]
        if len(spent) < 8 or not sum(spent):
            return ""
        return f" CPU steal: {spent[7] / sum(spent):.1%}."


def _processor_times() -> list[int]:
    """Return Linux CPU ticks: user, nice, system, idle, iowait, irq, softirq, steal."""
    path = Path("/proc/stat")
    return [int(each) for each in path.read_text().split()[1:9]] if path.exists() else []


def put(document: Path, name: str, text: str) -> None:
    """Put `text` into a document, between the lines `<!-- name: begin -->` and `<!-- name: end -->`."""
    before, begin, rest = document.read_text().partition(f"<!-- {name}: begin -->\n")
    _, end, after = rest.partition(f"<!-- {name}: end -->\n")
    if not begin or not end:
        raise ValueError(f"{document} has no place marked for {name}")
    document.write_text(f"{before}{begin}{text}\n{end}{after}")
