"""A pytest plugin that reports the CPU and wall time of each folder and of the most expensive test files.

CPU time includes child processes, and hardly depends on what else the machine is doing. `--cpu-times FILE` saves the
figures of every test.
"""

from __future__ import annotations

import glob
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

STARTUP = "(startup and collection)"
FILES_SHOWN = 30
#: Reading /proc takes milliseconds, so the CPU time of a quick test counts toward a later test in the same file.
#: Without `--cpu-times`, it is read once per file.
SAMPLE_INTERVAL_S = 0.2


def descendants_cpu_s() -> float:
    """Return the CPU time of the descendants that have not been reaped yet, or 0 where there is no /proc."""
    children = defaultdict(list)
    for path in glob.iglob("/proc/[0-9]*"):
        with suppress(OSError, IndexError), open(f"{path}/stat", "rb", buffering=0) as file:  # it may have exited
            fields = file.read(1024).rpartition(b")")[2].split()
            children[int(fields[1])].append((int(path.removeprefix("/proc/")), sum(map(int, fields[11:15]))))
    descendants = children.pop(os.getpid(), [])
    for pid, _ in descendants:
        descendants += children.pop(pid, [])
    return sum(ticks for _, ticks in descendants) / os.sysconf("SC_CLK_TCK")


def cpu_s() -> float:
    """Return the CPU time of this process and its descendants. An orphan takes its time with it."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system + descendants_cpu_s()


def folder_of(file: str) -> str:
    """Return the file's folder, no deeper than the packages of `meshnode`."""
    parts = file.split("/")[:-1]
    return "/".join(parts[: 3 if parts[1:2] == ["meshnode"] else 2])


class Meter:
    """Adds the CPU time of each test to its last report, which xdist sends to the controller."""

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self.last = 0.0
        self.startup = 0.0
        self.next_sample = 0.0
        self.last_in_file = False

    def lap(self) -> float:
        before, self.last = self.last, cpu_s()
        self.next_sample = time.monotonic() + self.interval_s
        return max(0.0, self.last - before)

    def pytest_collection_finish(self) -> None:
        self.startup = self.lap()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self.last_in_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, Any]:
        report = yield
        if report.when == "teardown" and (self.last_in_file or time.monotonic() > self.next_sample):
            report.cpu_s, report.startup_cpu_s, self.startup = self.lap(), self.startup, 0.0
        return report


class Summary:
    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.cpu: Counter[str] = Counter()
        self.wall: Counter[str] = Counter()
        self.startup = 0.0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.cpu[report.nodeid] += getattr(report, "cpu_s", 0.0)
        self.wall[report.nodeid] += report.duration
        self.startup += getattr(report, "startup_cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.path:
            self.path.write_text("".join(f"{s:.3f}\t{self.wall[test]:.3f}\t{test}\n" for test, s in self.cpu.items()))
        for title, group, limit in (("most expensive files", str, FILES_SHOWN), ("time per folder", folder_of, None)):
            cpu: Counter[str] = Counter()
            wall: Counter[str] = Counter()
            for test in self.cpu:
                name = group(test.partition("::")[0])
                cpu[name] += self.cpu[test]
                wall[name] += self.wall[test]
            terminalreporter.section(title)
            terminalreporter.line(f"{'CPU s':>7} {'wall s':>7}")
            for name, seconds in cpu.most_common(limit):
                terminalreporter.line(f"{seconds:7.1f} {wall[name]:7.1f}  {name}")
        terminalreporter.line(f"{self.startup:7.1f} {'':7}  {STARTUP}")
        terminalreporter.line(f"{self.startup + sum(self.cpu.values()):7.1f} {sum(self.wall.values()):7.1f}  total")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help="save each test's CPU and wall time in seconds")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Meter(SAMPLE_INTERVAL_S if config.getoption("cpu_times") else math.inf))
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Summary(config.getoption("cpu_times")))
