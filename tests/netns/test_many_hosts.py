"""Many real nodes on three hosts: joins, deaths, a cut and an evaluation over all of them.

300 where there are two cores or more; `HOSTS=48 make soak` takes fewer. A node with nothing to do takes 0.3 % of a core
and 32 MB with its worker, and to start it takes half a second of a core. What it costs is measured and printed (`-s`),
at a sixth of the nodes and at all of them.
"""

from __future__ import annotations

import json
import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.netns.conftest import ADDRESS, NAMES, Lab, in_lab
from tests.support.commands import COMMANDS, ROOT, Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.netns, pytest.mark.xdist_group("netns"), pytest.mark.timeout(3600)]

COUNT = int(os.environ.get("HOSTS", min(300, 150 * (os.cpu_count() or 1))))
WAVE = 10  # nodes that start at once
TIMEOUT_S = 900.0
EXAMPLES = 40  # for each node
NODE_MB = 35  # private memory, including the worker
TICKS_S = os.sysconf("SC_CLK_TCK")


@dataclass
class Crowd:
    """Many nodes per host. The first on each host serves HTTP and reports that host's view."""

    lab: Lab
    processes: dict[str, Process] = field(default_factory=dict)
    chance: random.Random = field(default_factory=lambda: random.Random(1))

    def start(self, until: int) -> None:
        """Start nodes in waves up to a total of `until`, each with a random seed node."""
        while len(self.processes) < until:
            wave = range(len(self.processes), min(len(self.processes) + WAVE if self.processes else 1, until))
            seeds = sorted(self.processes)
            for number in wave:
                self._start(number, self.chance.choice(seeds) if seeds else None)
            wait_until(lambda wave=wave: all(map(self._serves, wave)), f"nodes to {wave[-1]}", TIMEOUT_S)

    def _start(self, number: int, seed: str | None) -> None:
        host, name = NAMES[number % len(NAMES)], _name(number)
        port = _port(number)
        arguments = ["start", "--name", name, "--bind", "0.0.0.0", "--advertise", ADDRESS[host], "--port", str(port)]
        arguments += ["--app", "tests.e2e.app:app", "--worker-threads", "2", "--ready-file", str(self._ready(number))]
        if seed is not None:
            number_of_seed = int(seed[1:])
            arguments += ["--seed", f"{ADDRESS[NAMES[number_of_seed % len(NAMES)]]}:{_port(number_of_seed)}"]
            arguments += ["--join-timeout", str(TIMEOUT_S)]
        environment = {**self.lab.variables(host), "MESHNODE_HTTP": str(number < len(NAMES)).lower()}
        with (self.lab.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = self.lab.processes[name] = COMMANDS.start(
                *arguments, out=log, err=log, env=environment, cwd=ROOT, namespace=self.lab.namespace(host)
            )

    def _ready(self, number: int) -> Path:
        return self.lab.folder / f"{_name(number)}.ready"

    def _serves(self, number: int) -> bool:
        self.check()
        return self._ready(number).exists()

    def alive(self, host: str) -> set[str]:
        """Return the members that the host's first node sees alive. Fail if any process has exited."""
        self.check()
        return {name for name, state in self.lab.states(host).items() if state == "alive"}

    def check(self) -> None:
        """Fail with the log tail if a node exited unexpectedly."""
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise AssertionError(f"{name} ended:\n{(self.lab.folder / f'{name}.log').read_text()[-2000:]}")

    def check_complete(self) -> None:
        """Fail early if the previous test did not start all nodes."""
        self.check()
        assert len(self.processes) == COUNT, f"{len(self.processes)} of {COUNT} nodes run; the first test tells why"

    def all_see(self, expected: set[str], hosts: tuple[str, ...] = NAMES) -> bool:
        return all(self.alive(host) == expected for host in hosts)

    def cost(self, seconds: float) -> dict[str, float]:
        """Measure the median CPU, memory and descriptor usage of idle nodes."""
        before = {name: _cpu_s(process.pid) for name, process in self.processes.items()}
        started = time.monotonic()
        time.sleep(seconds)  # the measurement interval
        took_s = time.monotonic() - started
        used = [(_cpu_s(process.pid) - before[name]) / took_s for name, process in self.processes.items()]
        memory = [_private_mb(process.pid) for process in self.processes.values()]
        links = [len(list(Path(f"/proc/{process.pid}/fd").iterdir())) for process in self.processes.values()]
        return {
            "nodes": len(self.processes),
            "cpu_percent": 100 * _median(used),
            "private_mb": _median(memory),
            "descriptors": _median(links),
            "descriptors_at_most": max(links),
        }


def _name(number: int) -> str:
    return f"n{number}"


def _port(number: int) -> int:
    return 7700 + 10 * (number // len(NAMES))


def _cpu_s(pid: int) -> float:
    after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(after_name[11]) + int(after_name[12])) / TICKS_S


def _parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def _private_mb(pid: int) -> float:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Private_")) / 1024


def _median(values: list[float] | list[int]) -> float:
    return sorted(values)[len(values) // 2]


def _free_mb() -> int:
    meminfo = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
    return int(meminfo["MemAvailable"].split()[0]) // 1024


@pytest.fixture(scope="module")
def crowd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Crowd]:
    free_mb = _free_mb()
    if free_mb < NODE_MB * COUNT:
        pytest.fail(f"{COUNT} nodes take {NODE_MB * COUNT} MB, and {free_mb} are free; HOSTS={free_mb // NODE_MB} fit")
    with in_lab(tmp_path_factory.mktemp("crowd"), "lan") as lab:
        yield Crowd(lab)


def test_many_nodes_join_at_a_cost_that_stays_flat(crowd: Crowd) -> None:
    costs = []
    for count in (max(COUNT // 6, 6), COUNT):
        crowd.start(count)
        wait_until(lambda: crowd.all_see(set(crowd.processes)), f"{count} nodes to know each other", TIMEOUT_S)
        crowd.lab.check_running("n0")
        costs.append(crowd.cost(30))
        print(json.dumps({name: round(value, 2) for name, value in costs[-1].items()}))
    few, many = costs
    assert many["cpu_percent"] < 2 * few["cpu_percent"] + 0.5
    assert many["private_mb"] < 1.5 * few["private_mb"] + 10


def test_an_evaluation_gives_all_nodes_their_share(crowd: Crowd) -> None:
    crowd.check_complete()
    count = EXAMPLES * len(crowd.processes)
    data, rows = crowd.lab.folder / "dev.jsonl", crowd.lab.folder / "rows.jsonl"
    data.write_text("".join(f'{{"text": "{number}", "answer": "{str(number)[::-1]}"}}\n' for number in range(count)))
    arguments = ("slow_reverse", str(data), "--metric", "exact", "--no-keep", "--out", str(rows), "--json")
    for _ in range(2):  # the first run warms up links and programs
        done = crowd.lab.meshnode("a", "eval", *arguments)
        assert done.returncode == 0, done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    assert report["score"] == 100.0
    workers = Counter(json.loads(line)["prediction"]["pid"] for line in rows.read_text().splitlines())
    assert len(workers) == len(crowd.processes)
    # Exclude the coordinator's own worker: with no network hop, it is by far the fastest on a crowded machine.
    (own,) = (worker for worker in workers if _parent(worker) == crowd.processes["n0"].pid)
    nearest = workers.pop(own)
    shares, fair = workers.values(), workers.total() / len(workers)
    unfair = sum(abs(share - fair) for share in shares) / workers.total()
    print(
        f"{count} examples in {report['seconds']:.1f} s; a node had {min(shares)} to {max(shares)}, which differ by "
        f"{100 * unfair:.1f} %; the one that coordinates had {nearest}"
    )
    assert unfair <= 0.1


def test_deaths_and_a_cut_are_noticed_and_healed(crowd: Crowd) -> None:
    crowd.check_complete()
    victims = {name for name in crowd.processes if int(name[1:]) % 10 == 7}
    for name in victims:
        crowd.processes.pop(name).kill()
    started = time.monotonic()
    wait_until(lambda: crowd.all_see(set(crowd.processes)), f"{len(victims)} deaths to be known", TIMEOUT_S)
    print(f"{len(victims)} deaths known after {time.monotonic() - started:.1f} s")
    at_a = {name for name in crowd.processes if int(name[1:]) % len(NAMES) == 0}
    crowd.lab.cut_both_ways("a", "b", "c")
    wait_until(lambda: crowd.alive("a") == at_a, "the host that is cut off to give the others up", TIMEOUT_S)
    wait_until(lambda: crowd.all_see(set(crowd.processes) - at_a, ("b", "c")), "the others to give it up", TIMEOUT_S)
    crowd.lab.heal()
    started = time.monotonic()
    wait_until(lambda: crowd.all_see(set(crowd.processes)), "all to find each other", TIMEOUT_S)
    print(f"healed after {time.monotonic() - started:.1f} s")
